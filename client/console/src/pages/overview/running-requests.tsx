// The list of `flotilla top`.

import type { v1 } from "flotilla-db";

import { client, useAction, useCall, useRight } from "../../app";
import {
  Button,
  ChangeError,
  type Column,
  formatBytes,
  formatCount,
  formatDuration,
  plainNames,
  TableCard,
  toast,
} from "../../ui";

const POLL_MS = 2_000;

const COLUMNS: Column<v1.RunningRequest>[] = [
  { header: "Id", wide: true, cell: ({ id }) => <span class="mono">{id}</span> },
  { header: "Caller", cell: ({ caller, tenant }) => (tenant ? `${caller} (${tenant})` : caller || "–") },
  { header: "Operation", cell: ({ operation }) => operation },
  { header: "Collection", cell: ({ collection }) => plainNames(collection) || "–" },
  { header: "Stage", wide: true, cell: ({ stage }) => stage },
  { header: "Age", numeric: true, cell: ({ age_ms }) => formatDuration(age_ms) },
  { header: "CPU", numeric: true, cell: ({ cost }) => formatDuration(Number(cost?.cpu_micros ?? 0) / 1000) },
  { header: "Memory", numeric: true, wide: true, cell: ({ cost }) => formatBytes(cost?.memory_bytes ?? 0) },
  { header: "Read", numeric: true, wide: true, cell: ({ cost }) => formatBytes(cost?.bytes_read ?? 0) },
  { header: "Tokens", numeric: true, wide: true, cell: ({ cost }) => formatCount(cost?.model_tokens ?? 0) },
];

export function RunningRequests() {
  const load = useCall("cluster/list_requests", {}, { pollMs: POLL_MS });
  const mayCancel = useRight("admin");
  const cancel = useAction(async (id: string) => {
    const { was_running } = await client().call("cluster/cancel_request", { id });
    toast(was_running ? "Cancelled the request." : "The request has already ended.");
  });
  const action: Column<v1.RunningRequest> = {
    header: "Action",
    cell: ({ id }) => (
      <Button key={id} small variant="ghost" onClick={() => cancel.run(id)}>
        Cancel
      </Button>
    ),
  };
  // The summary above already explains a missing right or connection.
  if (!load.data) {
    return null;
  }
  return (
    <>
      <ChangeError error={cancel.error} />
      <TableCard
        label="Running now"
        description="The requests on all routers, oldest first"
        rows={load.data.requests}
        columns={mayCancel ? [...COLUMNS, action] : COLUMNS}
        pageSize={10}
        empty="No running requests."
      />
    </>
  );
}
