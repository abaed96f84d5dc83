import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

import { useAction } from "../../app";
import { Button, Dialog, Input } from "../../ui";

interface DeleteDialogProps {
  title: string;
  /** A text that the user must type first. */
  confirmation?: string;
  onDelete(): Promise<void>;
  onClose(): void;
  children: ComponentChildren;
}

export function DeleteDialog({ title, confirmation = "", onDelete, onClose, children }: DeleteDialogProps) {
  const [typed, setTyped] = useState("");
  const action = useAction(() => onDelete().then(onClose));
  const footer = (
    <>
      <Button disabled={action.isRunning} onClick={onClose}>
        Cancel
      </Button>
      <Button variant="danger" disabled={typed !== confirmation} busy={action.isRunning} onClick={action.run}>
        Confirm deletion
      </Button>
    </>
  );
  return (
    <Dialog title={title} onClose={onClose} action={action} footer={footer}>
      <p>{children} An administrator can undo this while the collection keeps its history.</p>
      {confirmation && (
        <Input label={`Type ${confirmation} to confirm`} autofocus value={typed} onValue={setTyped} />
      )}
    </Dialog>
  );
}
