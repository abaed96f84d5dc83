// A short confirmation of an action. Errors belong next to their cause, because a toast disappears.

import { useLayoutEffect, useRef } from "preact/hooks";

import { Store, useStore } from "../app/store";

const VISIBLE_MS = 6_000;

const current = new Store<{ text: string } | undefined>(undefined);

export function toast(text: string): void {
  current.set({ text });
}

export function ToastRegion() {
  const message = useStore(current);
  const ref = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    // Only a popover appears above a modal dialog.
    ref.current?.togglePopover(true);
    const timer = setTimeout(() => current.set(undefined), VISIBLE_MS);
    return () => clearTimeout(timer);
  }, [message]);
  return (
    <div aria-live="polite">
      {message && (
        <div ref={ref} class="toast" popover="manual">
          {message.text}
        </div>
      )}
    </div>
  );
}
