// The syncs from PostgreSQL, their tables, and the rows that they cannot store.

import type { v1 } from "flotilla-db";
import { DatabaseZap } from "lucide-preact";

import { collectionHref, useCall } from "../../app";
import {
  Badge,
  Card,
  type Column,
  EmptyState,
  formatBytes,
  formatCount,
  formatDuration,
  formatTime,
  Loaded,
  Notice,
  plural,
  Progress,
  Prose,
  sentence,
  Status,
  Table,
  truncate,
} from "../../ui";

export function Syncs() {
  const load = useCall("cluster/list_syncs", {}, { pollMs: 2_000 });
  return (
    <Card title="PostgreSQL syncs" flush>
      <Loaded load={load}>
        {({ syncs }) =>
          syncs.length ? syncs.map((sync) => <Sync key={sync.name} {...sync} />) : <NoSyncs />
        }
      </Loaded>
    </Card>
  );
}

function NoSyncs() {
  return (
    <EmptyState icon={DatabaseZap} title="No syncs yet">
      The command <code>flotilla sync</code> keeps a collection equal to a table of PostgreSQL.
    </EmptyState>
  );
}

/** A table has no status until a runner has started. */
type SyncedTable = v1.SyncTable & { status?: v1.SyncTableStatus };

function Sync({ name, spec, status }: v1.TableSync) {
  const tables = spec!.tables.map((table) => ({
    ...table,
    status: status?.tables.find(({ collection }) => collection === table.collection),
  }));
  const rejections = tables.flatMap(({ table, status }) =>
    Object.entries(status?.rejected ?? {}).map(([key, reason]) => ({ table, key, reason })),
  );
  const problems = [
    ...tables.flatMap(({ table, status }) =>
      status?.error ? [{ table, state: "Stopped", reason: status.error }] : [],
    ),
    ...Object.entries(status?.omitted ?? {}).map(([table, reason]) => ({ table, state: "Omitted", reason })),
  ];
  return (
    <div class="operations-sync">
      <header class="stack-tight">
        <div class="row">
          <h3>{name}</h3>
          <Status tone={status?.running ? "success" : status?.error ? "danger" : "warning"}>
            {status?.running ? "Running" : status?.error ? "Failed" : "Stopped"}
          </Status>
          {/* Only a runner measures these values. */}
          {status?.running &&
            `Lag ${formatDuration(status.lag_ms)} · ${formatBytes(status.retained_wal_bytes)} of retained WAL`}
        </div>
        <div class="small muted">{truncate(spec!.source, 200)}</div>
        {!status?.running && (
          <Notice
            tone={status?.error ? "danger" : "warning"}
            title={
              [...spec!.tables, ...spec!.schemas].some(({ every_seconds }) => !every_seconds)
                ? "PostgreSQL retains WAL until this sync runs again or is removed."
                : "The collections are not updated until this sync runs again."
            }
          >
            {status?.error && <Prose text={sentence(truncate(status.error, 1_000))} />}
          </Notice>
        )}
      </header>
      <Table label={`Tables of ${name}`} rows={tables} columns={TABLE_COLUMNS} pageSize={10} />
      {problems.length > 0 && (
        <Table label={`Problems of ${name}`} rows={problems} columns={PROBLEM_COLUMNS} pageSize={5} />
      )}
      {rejections.length > 0 && (
        <Table
          label={`Rejected rows of ${name}`}
          rows={rejections}
          columns={REJECTION_COLUMNS}
          pageSize={5}
        />
      )}
    </div>
  );
}

function Phase({ table, status }: SyncedTable) {
  if (status?.error) {
    return <Badge>Stopped</Badge>;
  }
  if (status?.phase !== "copying") {
    return <Badge>{sentence(status?.phase ?? "waiting")}</Badge>;
  }
  const { copied_rows, estimated_rows } = status;
  return (
    <div class="ring-inline">
      <Progress
        label={`Copy of ${table}`}
        value={estimated_rows ? Number(copied_rows) / Number(estimated_rows) : undefined}
      />
      Copied {plural(copied_rows, "row")}
      {estimated_rows > copied_rows && ` of about ${formatCount(estimated_rows)}`}
    </div>
  );
}

function LastComparison({ status }: SyncedTable) {
  if (!status?.verified_ms) {
    return "–";
  }
  return (
    <>
      {formatTime(status.verified_ms)}
      {status.differing_rows > 0 && <p class="ring-note">Repaired {plural(status.differing_rows, "row")}.</p>}
    </>
  );
}

const TABLE_COLUMNS: Column<SyncedTable>[] = [
  { header: "Table", cell: ({ table }) => truncate(table, 60) },
  {
    header: "Collection",
    cell: ({ collection }) => <a href={collectionHref(collection, "records")}>{collection}</a>,
    wide: true,
  },
  { header: "Phase", cell: Phase },
  { header: "Last comparison", cell: LastComparison, wide: true },
  {
    header: "Rejected rows",
    cell: ({ status }) =>
      status ? formatCount(Object.keys(status.rejected).length + Number(status.unlisted_rejections)) : "–",
    numeric: true,
    wide: true,
  },
];

function Reason({ reason }: { reason: string }) {
  return (
    <p class="ring-note">
      <Prose text={sentence(truncate(reason, 300))} />
    </p>
  );
}

const PROBLEM_COLUMNS: Column<{ table: string; state: string; reason: string }>[] = [
  { header: "Table that is not followed", cell: ({ table }) => truncate(table, 60) },
  { header: "State", cell: ({ state }) => state, wide: true },
  { header: "Reason", cell: Reason },
];

const REJECTION_COLUMNS: Column<{ table: string; key: string; reason: string }>[] = [
  { header: "Rejected row", cell: ({ key }) => <span class="mono">{truncate(key, 100)}</span> },
  { header: "Table", cell: ({ table }) => truncate(table, 60), wide: true },
  { header: "Reason", cell: Reason },
];
