import type { v1 } from "flotilla-db";

import { Button, type Column, formatAge, formatBytes, formatCount, plural, TableCard } from "../../ui";
import { nodeAddress, NodeName, NodeState } from "../ring/nodes";

const COLUMNS: Column<v1.NodeSummary>[] = [
  { header: "Node", cell: ({ node }) => node && <NodeName id={node.id} /> },
  { header: "State", cell: NodeState },
  {
    header: "Address",
    wide: true,
    cell: ({ node }) => (
      <span class="muted">{[nodeAddress(node!), node?.zone].filter(Boolean).join(" · ")}</span>
    ),
  },
  { header: "Replicas", numeric: true, cell: ({ replicas }) => formatCount(replicas) },
  { header: "Leaders", numeric: true, cell: ({ status }) => formatCount(status?.leaders ?? 0) },
  {
    header: "Lag",
    numeric: true,
    cell: ({ status, lag_entries }) => (status?.responds ? plural(lag_entries, "entry", "entries") : "–"),
  },
];

const RESOURCE_COLUMNS = [
  resourceColumn("CPU cores", ({ cpu_used, cpus }) => [Number(cpu_used).toFixed(2), `of ${cpus}`]),
  resourceColumn("Memory", ({ memory_bytes, memory_limit_bytes: limit }) => [
    formatBytes(memory_bytes),
    limit ? `of ${formatBytes(limit)}` : "",
  ]),
  resourceColumn("Disk", (node) => [
    formatBytes(node.disk_bytes),
    `· ${formatBytes(node.disk_free_bytes)} free`,
  ]),
  resourceColumn("Uptime", (node) => [formatAge(Number(node.uptime_seconds) * 1000)]),
];

function resourceColumn(
  header: string,
  describe: (resources: v1.NodeResources) => [value: string, note?: string],
): Column<v1.NodeSummary> {
  return {
    header,
    numeric: true,
    cell({ resources }) {
      const [value, note] = resources ? describe(resources) : ["–"];
      return (
        <>
          {value} <span class="muted">{note}</span>
        </>
      );
    },
  };
}

export function Nodes({ summary }: { summary: v1.SummaryResponse }) {
  const columns = summary.is_limited ? COLUMNS : [...COLUMNS, ...RESOURCE_COLUMNS];
  return (
    <TableCard
      label="Nodes"
      actions={
        <Button small href="#/ring">
          Open the ring
        </Button>
      }
      rows={summary.nodes}
      columns={columns}
      pageSize={20}
    />
  );
}
