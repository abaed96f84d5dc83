// The dialogs that undo, branch and promote.

import { useState } from "preact/hooks";

import { client, collectionHref, navigate, useAction, useCall } from "../../app";
import { ActionDialog, Checkbox, Facts, formatCount, Input, Loaded, TableCard, toast } from "../../ui";
import { keyText } from "../collections/values";

const PREVIEW_CHANGES = 100;

interface HistoryDialogProps {
  name: string;
  /** Undefined for the present state. */
  moment?: string;
  onChange(): void;
  onClose(): void;
}

export function UndoDialog({ name, moment: to, onChange, onClose }: HistoryDialogProps) {
  const preview = useCall("collections/undo", { name, to, dry_run: true });
  const undo = useAction(async () => {
    await client().collection(name).undo({ to });
    toast(`Returned ${name} to the moment.`);
    onChange();
    onClose();
  });
  return (
    <ActionDialog title={`Return ${name} to ${to}?`} verb="Return to moment" action={undo} onClose={onClose}>
      <p>This takes back all later writes and changes of the schema. You can undo that too.</p>
      <Loaded load={preview}>
        {({ added, changed, removed }) => (
          <Facts
            items={[
              ["Records that return", formatCount(added)],
              ["Records that change", formatCount(changed)],
              ["Records that are removed", formatCount(removed)],
            ]}
          />
        )}
      </Loaded>
    </ActionDialog>
  );
}

export function BranchDialog({ name, moment, onClose }: HistoryDialogProps) {
  const [branch, setBranch] = useState(`${name}-try`);
  const source = moment ? `${name}@${moment}` : name;
  const create = useAction(async () => {
    await client().collection(source).branch(branch);
    navigate(collectionHref(branch));
  });
  return (
    <ActionDialog title={`New branch of ${source}`} verb="Create branch" action={create} onClose={onClose}>
      <p>A branch is an independent collection. It shares the files of its source until it changes.</p>
      <Input label="Name" autofocus value={branch} onValue={setBranch} />
    </ActionDialog>
  );
}

export function PromoteDialog({ name, parent, onClose }: HistoryDialogProps & { parent: string }) {
  const [force, setForce] = useState(false);
  const diff = useCall("collections/changes", { collection: name, from: parent, limit: PREVIEW_CHANGES });
  const promote = useAction(async () => {
    await client().collection(name).promote({ force });
    navigate(collectionHref(parent, "history"));
  });
  return (
    <ActionDialog
      title={`Replace ${parent} by ${name}?`}
      verb="Promote branch"
      action={promote}
      onClose={onClose}
    >
      <Loaded load={diff}>
        {({ changes, next }) => (
          <TableCard
            title="Changes"
            label="Changes"
            description={next && "Only the first ones. The command flotilla diff lists all."}
            rows={changes}
            columns={[
              { header: "Key", cell: ({ record }) => keyText(record!.key!) },
              { header: "Change", cell: ({ kind }) => kind },
            ]}
            pageSize={5}
            empty={next ? "None so far." : "The records are equal."}
          />
        )}
      </Loaded>
      <Checkbox
        label={`Discard the writes to ${parent} since the branch`}
        checked={force}
        onValue={setForce}
      />
    </ActionDialog>
  );
}
