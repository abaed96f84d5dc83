// Memory and disk by purpose: explains why a data folder is larger than its collections.

import type { v1 } from "flotilla-db";

import { useParam } from "../../app";
import { Card, formatBytes, Progress, Prose, Select, sentence } from "../../ui";

export function Usage({ nodes }: { nodes: v1.NodeSummary[] }) {
  return (
    <div class="columns">
      <UsageCard title="Memory" kind="memory" place="in use, without mapped files" nodes={nodes} />
      <UsageCard title="Disk" kind="disk" place="in data folders" nodes={nodes} />
    </div>
  );
}

interface UsageCardProps {
  title: string;
  kind: "memory" | "disk";
  place: string;
  nodes: v1.NodeSummary[];
}

function UsageCard({ title, kind, place, nodes }: UsageCardProps) {
  const [nodeId, setNodeId] = useParam("node");
  const chosen = nodes.find(({ node }) => String(node?.id) === nodeId);
  const reports = (chosen ? [chosen] : nodes).map(({ resources }) => resources?.[kind] ?? []);
  const reportCount = reports.filter((report) => report.length > 0).length;
  const shares = sumByPurpose(reports.flat());
  const total = shares.reduce((sum, { bytes }) => sum + Number(bytes), 0);
  const coverage = reportCount < reports.length ? ` (${reportCount} of ${reports.length} nodes)` : "";
  const options = nodes.map(({ node }) => ({ value: String(node?.id), label: `Node ${node?.id}` }));
  const selector = nodes.length > 1 && (
    <Select
      aria-label={`${title} of node`}
      value={chosen ? nodeId : ""}
      onValue={setNodeId}
      options={[{ value: "", label: "All nodes" }, ...options]}
    />
  );
  return (
    <Card
      flush
      title={title}
      description={total > 0 && `${formatBytes(total)} ${place}${coverage}`}
      actions={selector}
    >
      {shares.length === 0 && <p class="table-empty">No measurement is available.</p>}
      <ul class="overview-usage">
        {shares.map(({ purpose, bytes, description }) => (
          <li key={purpose}>
            <span class="overview-purpose">{purpose}</span>
            <Progress label={`Share of ${purpose}`} value={Number(bytes) / total} />
            <span class="numeric">{formatBytes(bytes)}</span>
            <p class="small muted">
              <Prose text={sentence(description)} />
            </p>
          </li>
        ))}
      </ul>
    </Card>
  );
}

/** Keeps the server's order, so that rows do not change places between polls. Omits unused purposes. */
function sumByPurpose(shares: v1.UsageShare[]): v1.UsageShare[] {
  const sums = new Map<string, v1.UsageShare>();
  for (const share of shares) {
    const bytes = Number(sums.get(share.purpose)?.bytes ?? 0) + Number(share.bytes);
    sums.set(share.purpose, { ...share, bytes });
  }
  return [...sums.values()].filter(({ bytes }) => bytes > 0);
}
