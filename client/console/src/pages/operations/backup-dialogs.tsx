import type { RequestOf, v1 } from "flotilla-db";
import { useState } from "preact/hooks";

import { client, useCall, useDebounced, useLoad } from "../../app";
import {
  Card,
  type Column,
  formatBytes,
  formatCount,
  formatTime,
  Input,
  plural,
  Stat,
  Stats,
  Table,
  toast,
  truncate,
} from "../../ui";
import { type OperationProps, PlanDialog, PlanWarnings } from "./plan-dialog";

/** A plan reads the repository and asks each partition. */
const TIMEOUT_MS = 120_000;
const TYPING_PAUSE_MS = 500;

interface JobDialogProps<M extends "backups/create" | "backups/restore"> extends OperationProps {
  method: M;
  request: RequestOf<M>;
}

function JobDialog({
  method,
  request,
  ...rest
}: JobDialogProps<"backups/create"> | JobDialogProps<"backups/restore">) {
  const key = JSON.stringify(request);
  const isSettled = useDebounced(key, TYPING_PAUSE_MS) === key;
  const plan = useLoad(
    async (signal) =>
      (await client().call(method, { ...request, dry_run: true }, { signal, timeoutMs: TIMEOUT_MS })).plan!,
    [key],
    { enabled: isSettled },
  );

  async function start() {
    await client().call(method, request, { timeoutMs: TIMEOUT_MS });
    toast("The job has started.");
  }

  return (
    <PlanDialog
      {...rest}
      plan={{ ...plan, isLoading: plan.isLoading || !isSettled }}
      renderPlan={JobPlan}
      canStart={(shown) => shown.collection_count > 0}
      start={start}
    />
  );
}

const PLAN_COLUMNS: Column<v1.PlannedCollection>[] = [
  { header: "Collection", cell: ({ name }) => truncate(name, 50) },
  { header: "Partitions", cell: ({ partitions }) => partitions, numeric: true, wide: true },
  { header: "Records", cell: ({ records }) => formatCount(records), numeric: true },
  { header: "Size", cell: ({ bytes }) => formatBytes(bytes), numeric: true },
];

function JobPlan({ collections, collection_count, records, bytes, transfer_bytes, warnings }: v1.BackupPlan) {
  return (
    <>
      <PlanWarnings warnings={warnings} />
      <Stats>
        <Stat
          label="Records"
          value={formatCount(records)}
          hint={`in ${plural(collection_count, "collection")}`}
        />
        <Stat label="To copy" value={formatBytes(transfer_bytes)} hint={`of ${formatBytes(bytes)}`} />
      </Stats>
      <Card flush>
        <Table
          label="Planned collections"
          rows={collections}
          columns={PLAN_COLUMNS}
          pageSize={8}
          empty="There are no collections."
        />
      </Card>
      {collection_count > collections.length && (
        <p class="small muted">The table shows the first {formatCount(collections.length)} collections.</p>
      )}
    </>
  );
}

const LAST_NAME = /[^\s,]*$/;

function splitNames(text: string): string[] {
  return text.split(/[\s,]+/).filter(Boolean);
}

function CollectionsField(props: { value: string; onValue(value: string): void; suggestions: string[] }) {
  const prefix = props.value.replace(LAST_NAME, "");
  return (
    <Input
      {...props}
      label="Collections"
      hint="Separate the names by commas."
      placeholder="All collections"
      suggestions={props.suggestions.map((name) => prefix + name)}
    />
  );
}

export function BackupDialog({ onClose }: { onClose(): void }) {
  const [text, setText] = useState("");
  const typed = useDebounced(text.match(LAST_NAME)?.[0], 200);
  const matches = useCall("collections/list", { name_contains: typed, limit: 50 }, { keepData: true });
  const suggestions = matches.data?.collections.map(({ spec }) => spec!.name) ?? [];
  return (
    <JobDialog
      verb="Back up"
      method="backups/create"
      request={{ collections: splitNames(text) }}
      onClose={onClose}
    >
      <p class="muted">
        Copies the data that the repository does not contain yet. Reads and writes continue.
      </p>
      <CollectionsField value={text} onValue={setText} suggestions={suggestions} />
    </JobDialog>
  );
}

export function RestoreDialog(props: { backup: v1.StoredBackup; onClose(): void }) {
  const list = useLoad(() => client().collections(), [], { isFixed: true });
  // Without the list, the plan names the collections that exist.
  return !list.isLoading && <RestoreForm {...props} taken={list.data?.map(({ spec }) => spec!.name) ?? []} />;
}

/** Starts with a choice that can be restored: the missing collections, or else a copy of the first one. */
function RestoreForm({
  backup,
  taken,
  onClose,
}: {
  backup: v1.StoredBackup;
  taken: string[];
  onClose(): void;
}) {
  const missing = backup.collections.filter((name) => !taken.includes(name));
  const isAll = missing.length === backup.collections.length && missing.length !== 1;
  const [text, setText] = useState(isAll ? "" : missing.join(", ") || backup.collections[0]!);
  const [typedName, setName] = useState<string>();
  const collections = splitNames(text);
  const isSingle = collections.length === 1;
  const name = typedName ?? (taken.includes(collections[0]!) ? `${collections[0]}-restored` : "");
  const request = { backup: backup.id, collections, name: isSingle ? name.trim() : "" };
  return (
    <JobDialog verb="Restore" method="backups/restore" request={request} onClose={onClose}>
      <p class="muted">
        Creates collections from the backup of {formatTime(backup.time_ms)}. A restore never changes an
        existing collection: restore those one at a time, under a new name.
      </p>
      <CollectionsField value={text} onValue={setText} suggestions={backup.collections} />
      <Input
        label="New name"
        hint={
          isSingle
            ? "Restores the collection beside its original."
            : "Enter a single collection above to give it a new name."
        }
        placeholder="Original name"
        disabled={!isSingle}
        value={isSingle ? name : ""}
        onValue={setName}
      />
    </JobDialog>
  );
}
