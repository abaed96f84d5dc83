// The backups in the configured repository, and the jobs that create and restore them.

import type { v1 } from "flotilla-db";
import { Archive, Lock, RefreshCw } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";

import { useCall, useClusterRight } from "../../app";
import {
  actionsColumn,
  Badge,
  Button,
  Card,
  type Column,
  EmptyState,
  formatBytes,
  formatCaller,
  formatCount,
  formatDuration,
  formatSchedule,
  formatTime,
  IconButton,
  Loaded,
  Notice,
  Pager,
  plural,
  Progress,
  sentence,
  Table,
  truncate,
} from "../../ui";
import { BackupDialog, RestoreDialog } from "./backup-dialogs";
import { listNodes } from "./move-dialogs";

const PAGE_SIZE = 10;
/** Each listing reads the object store. */
const LIST_POLL_MS = 10_000;

export function Backups() {
  if (useClusterRight("backup")) {
    return <Repository />;
  }
  return (
    <Card title="Backups" flush>
      <EmptyState icon={Lock} title="Your key does not permit backups">
        They require the role backup or admin on all collections.
      </EmptyState>
    </Card>
  );
}

function Repository() {
  const [dialog, setDialog] = useState<ComponentChildren>(null);
  // The last id of each previous page.
  const [cursors, setCursors] = useState<string[]>([]);
  const [isRunning, setRunning] = useState(false);
  const list = useCall(
    "backups/list",
    { limit: PAGE_SIZE, before: cursors.at(-1) },
    { keepData: true, pollMs: LIST_POLL_MS },
  );
  const repository = list.data?.repository;
  const jobs = useCall("backups/jobs", {}, { pollMs: isRunning ? 1_000 : 5_000 });
  useEffect(() => setRunning(jobs.data?.jobs.some(({ state }) => state === "running") ?? false), [jobs.data]);
  const newest = jobs.data?.jobs.find(
    ({ kind, state }) => kind === "backup" && state === "succeeded",
  )?.backup;
  useEffect(() => void (newest && list.reload()), [newest]);

  const close = () => setDialog(null);

  function renderRestore(backup: v1.StoredBackup) {
    return (
      <Button
        small
        disabled={backup.error !== ""}
        aria-label={`Restore ${backup.id}`}
        onClick={() => setDialog(<RestoreDialog backup={backup} onClose={close} />)}
      >
        Restore
      </Button>
    );
  }

  function renderList({ backups, total }: v1.ListBackupsResponse) {
    const last = backups[PAGE_SIZE - 1];
    const hasNext = last && !list.isLoading && (cursors.length + 1) * PAGE_SIZE < total;
    return (
      <>
        <Table
          label="Backups"
          rows={backups}
          rowKey={({ id }) => id}
          columns={[...BACKUP_COLUMNS, actionsColumn(renderRestore)]}
          empty="No backups yet."
        />
        {(total > PAGE_SIZE || cursors.length > 0) && (
          <Pager
            onPrevious={cursors.length > 0 ? () => setCursors(cursors.slice(0, -1)) : undefined}
            onNext={hasNext ? () => setCursors([...cursors, last.id]) : undefined}
          >
            {plural(total, "backup")}
          </Pager>
        )}
      </>
    );
  }

  const actions = repository && (
    <>
      <IconButton icon={RefreshCw} label="Reload the backups" busy={list.isLoading} onClick={list.reload} />
      <Button variant="primary" icon={Archive} onClick={() => setDialog(<BackupDialog onClose={close} />)}>
        Back up
      </Button>
    </>
  );
  return (
    <>
      <Card
        title="Backups"
        description={repository && describeRepository(repository)}
        actions={actions}
        flush
      >
        <Loaded load={list}>{repository ? renderList : NoRepository}</Loaded>
      </Card>
      {(repository || list.error) && (
        <Card title="Jobs" description="A backup or a restore continues if you close this page." flush>
          <Loaded load={jobs}>{JobTable}</Loaded>
        </Card>
      )}
      {dialog}
    </>
  );
}

function NoRepository() {
  return (
    <EmptyState icon={Archive} title="No repository is configured">
      Set <code>backup.to</code> to a folder or a bucket in the configuration of each node, and restart the
      nodes.
    </EmptyState>
  );
}

function describeRepository({
  url,
  is_encrypted,
  is_continuous,
  interval_seconds,
}: v1.BackupRepository): string {
  return [url, is_encrypted && "encrypted", formatSchedule(interval_seconds), is_continuous && "continuous"]
    .filter(Boolean)
    .join(" · ");
}

function listCollections(names: string[], count = names.length): string {
  return (
    truncate(names.slice(0, 3).join(", "), 50) + (count > 3 ? ` and ${formatCount(count - 3)} more` : "")
  );
}

const BACKUP_COLUMNS: Column<v1.StoredBackup>[] = [
  {
    header: "Created",
    cell: ({ error, time_ms, omitted_count }) => (
      <>
        {error ? <Badge tone="danger">Damaged</Badge> : formatTime(time_ms)}
        {error && <p class="ring-note">{sentence(error)}</p>}
        {omitted_count > 0 && (
          <p class="ring-note">
            <Badge tone="warning">Incomplete</Badge> Lacks {plural(omitted_count, "unavailable collection")}.
          </p>
        )}
      </>
    ),
  },
  { header: "Id", cell: ({ id }) => <span class="mono">{id}</span>, wide: true },
  {
    header: "Collections",
    cell: (backup) => listCollections(backup.collections, backup.collection_count),
    wide: true,
  },
  { header: "Records", cell: ({ records }) => formatCount(records), numeric: true, wide: true },
  { header: "Size", cell: ({ bytes }) => formatBytes(bytes), numeric: true, wide: true },
];

function JobState({ state, kind, done_bytes, total_bytes, error, warnings }: v1.BackupJob) {
  if (state === "running") {
    return (
      <div class="ring-inline">
        <Progress
          label={sentence(kind)}
          value={total_bytes ? Number(done_bytes) / Number(total_bytes) : undefined}
        />
        {total_bytes ? `${formatBytes(done_bytes)} of ${formatBytes(total_bytes)}` : "Preparing"}
      </div>
    );
  }
  return (
    <>
      {state === "succeeded" && warnings.length > 0 ? (
        <Badge tone="warning">{kind === "backup" ? "Incomplete" : "Ended with warnings"}</Badge>
      ) : (
        <Badge tone={state === "failed" ? "danger" : "success"}>{sentence(state)}</Badge>
      )}
      {[error, ...warnings].map((text) => text && <p class="ring-note">{sentence(text)}</p>)}
    </>
  );
}

const JOB_COLUMNS: Column<v1.BackupJob>[] = [
  { header: "Job", cell: ({ kind }) => sentence(kind) },
  { header: "State", cell: JobState },
  { header: "Collections", cell: (job) => listCollections(job.collections) || "All" },
  { header: "Started", cell: (job) => formatTime(job.started_ms), wide: true },
  { header: "By", cell: (job) => formatCaller(job.caller) || "–", wide: true },
  {
    header: "Records",
    cell: (job) => (job.state === "succeeded" ? formatCount(job.records) : "–"),
    numeric: true,
    wide: true,
  },
  {
    header: "Duration",
    cell: (job) => (job.finished_ms ? formatDuration(Number(job.finished_ms) - Number(job.started_ms)) : "–"),
    numeric: true,
    wide: true,
  },
];

function JobTable({ jobs, silent_nodes }: v1.BackupJobsResponse) {
  return (
    <>
      {silent_nodes.length > 0 && (
        <Notice tone="warning">No response from {listNodes(silent_nodes)}, so jobs can be missing.</Notice>
      )}
      <Table label="Jobs" rows={jobs} columns={JOB_COLUMNS} pageSize={5} empty="No recent jobs." />
    </>
  );
}
