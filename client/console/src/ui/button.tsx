import { Check, Copy, LoaderCircle, type LucideIcon } from "lucide-preact";
import type { ButtonHTMLAttributes } from "preact";
import { useEffect, useState } from "preact/hooks";

import { classes } from "./classes";
import { toast } from "./toast";

export interface ButtonProps extends Omit<ButtonHTMLAttributes<HTMLButtonElement>, "role"> {
  variant?: "primary" | "danger" | "ghost";
  small?: boolean;
  icon?: LucideIcon;
  /** Ignores clicks. Unlike `disabled`, it keeps the keyboard focus. */
  busy?: boolean;
  /** Makes the button a link. */
  href?: string;
}

export function Button({ variant, small, icon: Icon, busy, href, children, ...rest }: ButtonProps) {
  const names = classes("button", variant && `button-${variant}`, small && "button-small", rest.class);
  const icon = busy ? <LoaderCircle class="spin" /> : Icon && <Icon />;
  if (href && !rest.disabled) {
    return (
      <a class={names} href={href} title={rest.title} aria-label={rest["aria-label"]}>
        {icon}
        {children}
      </a>
    );
  }
  const onClick = busy ? (event: Event) => event.preventDefault() : rest.onClick;
  return (
    <button type="button" aria-disabled={busy || undefined} {...rest} class={names} onClick={onClick}>
      {icon}
      {children}
    </button>
  );
}

export function IconButton({ label, ...rest }: ButtonProps & { icon: LucideIcon; label: string }) {
  const names = classes("button-icon", rest.class);
  return <Button variant="ghost" title={label} aria-label={label} {...rest} class={names} />;
}

export function CopyButton({ text, label = "Copy" }: { text: string | (() => string); label?: string }) {
  const [isCopied, setCopied] = useState(false);
  useEffect(() => {
    const timer = isCopied ? setTimeout(() => setCopied(false), 2_000) : undefined;
    return () => clearTimeout(timer);
  }, [isCopied]);

  async function copy() {
    if (await writeClipboard(typeof text === "string" ? text : text())) {
      setCopied(true);
    } else {
      toast("The browser denied access to the clipboard.");
    }
  }

  return (
    <Button small icon={isCopied ? Check : Copy} onClick={copy} aria-live="polite">
      {isCopied ? "Copied" : label}
    </Button>
  );
}

async function writeClipboard(text: string): Promise<boolean> {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // Without HTTPS, only localhost has the clipboard API.
    document.oncopy = (event) => {
      event.clipboardData?.setData("text/plain", text);
      event.preventDefault();
    };
    const isCopied = document.execCommand("copy");
    document.oncopy = null;
    return isCopied;
  }
}
