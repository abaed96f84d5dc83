// Modal windows. The native element confines the focus and makes the page behind it inert.

import { X } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect, useRef } from "preact/hooks";

import type { Action } from "../app/load";
import { Button, IconButton } from "./button";
import { classes } from "./classes";
import { ChangeError, ConnectionNotice, ErrorNotice } from "./feedback";
import { Form } from "./field";

interface DialogProps {
  title: ComponentChildren;
  /** Requests the closing. The dialog stays open until the caller unmounts it. */
  onClose(): void;
  /** The dialog shows its error, and stays open until a change has ended. */
  action?: Pick<Action, "isRunning" | "isRead" | "error">;
  footer?: ComponentChildren;
  class?: string;
  children: ComponentChildren;
}

function isChanging(action: DialogProps["action"]): boolean {
  return Boolean(action?.isRunning && !action.isRead);
}

export function Dialog({ title, onClose, action, footer, children, ...rest }: DialogProps) {
  const Failure = action?.isRead ? ErrorNotice : ChangeError;
  const ref = useRef<HTMLDialogElement>(null);
  const id = useId();
  useLayoutEffect(() => {
    const dialog = ref.current!;
    dialog.showModal();
    // Returns the focus to the control that opened the dialog.
    return () => dialog.close();
  }, []);

  function onCancel(event: Event) {
    if (event.target === ref.current) {
      event.preventDefault();
      if (!isChanging(action)) {
        onClose();
      }
    }
  }

  return (
    <dialog
      ref={ref}
      class={classes("dialog", rest.class)}
      aria-labelledby={id}
      onCancel={onCancel}
      // Browsers close a dialog at the second Escape, even if it contains unsaved edits.
      onClose={() => ref.current?.isConnected && ref.current.showModal()}
    >
      <div class="dialog-header">
        <h2 id={id} class="grow truncate">
          {title}
        </h2>
        <IconButton icon={X} label="Close" disabled={isChanging(action)} onClick={() => onClose()} />
      </div>
      <div class="dialog-body stack" tabIndex={0}>
        <ConnectionNotice />
        {children}
      </div>
      {action?.error && (
        <div class="dialog-error" tabIndex={0}>
          <Failure error={action.error} />
        </div>
      )}
      {footer && <div class="dialog-footer row">{footer}</div>}
    </dialog>
  );
}

interface ActionDialogProps extends Omit<DialogProps, "footer"> {
  action: Action;
  /** The label of the button that starts the action. */
  verb: string;
  variant?: "primary" | "danger";
}

/** A form that starts an action. */
export function ActionDialog({ action, verb, variant = "primary", children, ...rest }: ActionDialogProps) {
  const formId = useId();
  const footer = (
    <>
      <Button disabled={isChanging(action)} onClick={rest.onClose}>
        Cancel
      </Button>
      <Button type="submit" form={formId} variant={variant} busy={action.isRunning}>
        {verb}
      </Button>
    </>
  );
  return (
    <Dialog {...rest} action={action} footer={footer}>
      <Form id={formId} class="stack" onSubmit={action.run}>
        {children}
      </Form>
    </Dialog>
  );
}

export function Drawer(props: DialogProps) {
  return <Dialog {...props} class={classes("drawer", props.class)} />;
}
