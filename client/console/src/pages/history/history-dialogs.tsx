// The dialogs that undo, branch and promote.

import { useState } from "preact/hooks";

import {
  client,
  collectionHref,
  hasCollection,
  navigate,
  useAction,
  useCall,
  useDebounced,
  useLoad,
} from "../../app";
import {
  ActionDialog,
  Checkbox,
  Facts,
  formatCount,
  formatTime,
  Input,
  Loaded,
  TableCard,
  toast,
} from "../../ui";
import { keyText } from "../collections/values";

const PREVIEW_CHANGES = 100;

interface HistoryDialogProps {
  name: string;
  /** Undefined for the present state. */
  moment?: string;
  onClose(): void;
}

/** A moment is a label or a time. */
function formatMoment(moment = ""): string {
  return /^\d/.test(moment) ? formatTime(Date.parse(moment.split("~")[0]!)) : moment;
}

export function UndoDialog({ name, moment: to, onClose }: HistoryDialogProps) {
  const [text, setText] = useState("");
  const request = { name, to, filter: text.trim() || undefined };
  const enabled = useDebounced(text, 300) === text;
  const preview = useCall("collections/undo", { ...request, dry_run: true }, { enabled });
  const undo = useAction(async () => {
    await client().call("collections/undo", request);
    toast(`Returned ${request.filter ? "the matching records" : name} to the moment.`);
    onClose();
  });
  return (
    <ActionDialog
      title={`Return ${name} to ${formatMoment(to)}?`}
      verb="Return to moment"
      action={undo}
      onClose={onClose}
    >
      <p>
        {request.filter
          ? "This restores only the records that matched then or match now, and keeps the schema."
          : "This takes back all later writes and changes of the schema."}{" "}
        You can undo that too.
      </p>
      <Input
        label="Only these records"
        hint="Optional. A filter keeps the later edits of other records. Example: year < 2020"
        class="mono"
        value={text}
        onValue={setText}
      />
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

/** Brings a deleted collection back. Unlike an undo, it never replaces another one. */
export function RestoreDialog({ name, moment: to, onClose }: HistoryDialogProps) {
  const isTaken = useLoad((signal) => hasCollection(name, signal), []).data;
  const [typed, setTyped] = useState<string>();
  const target = typed ?? (isTaken ? `${name}-restored` : name);
  const restore = useAction(async () => {
    if (target.trim() !== name) {
      await client().collection(`${name}@${to}`).branch(target.trim());
    } else if (await hasCollection(name)) {
      throw new Error(`The name ${name} is in use, so nothing has changed. Enter another one.`);
    } else {
      await client().collection(name).undo({ to });
    }
    toast(`Restored ${target}.`);
    onClose();
  });
  return (
    <ActionDialog title={`Restore ${name}`} verb="Restore" action={restore} onClose={onClose}>
      <p>The collection returns with its state of {formatMoment(to)}.</p>
      <Input
        label="Name"
        hint={isTaken && `The name ${name} is in use.`}
        required
        autofocus
        value={target}
        onValue={setTyped}
      />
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
    <ActionDialog
      title={`New branch of ${name}${moment ? ` at ${formatMoment(moment)}` : ""}`}
      verb="Create branch"
      action={create}
      onClose={onClose}
    >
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
