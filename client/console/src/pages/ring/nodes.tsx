import type { v1 } from "flotilla-db";

import { categoryColor, Status, Swatch } from "../../ui";

/** Depends only on the id, so a node keeps its colour when others leave. The id 0 means no node. */
export function nodeColor(id: v1.Int64): string {
  return id ? categoryColor(Number(id) - 1) : "var(--border-strong)";
}

export function NodeName({ id }: { id: v1.Int64 }) {
  return (
    <span class="ring-inline">
      <Swatch color={nodeColor(id)} />
      {`Node ${id}`}
    </span>
  );
}

/** The node of `flotilla up` has no network address. */
export function nodeAddress({ address }: v1.Node): string {
  return address === "inproc" ? "in this process" : address || "–";
}

export function NodeState({ node, status, replicas }: v1.NodeSummary) {
  if (node?.state === "draining" && !replicas) {
    return <Status tone="neutral">{status?.responds ? "Drained" : "Drained and stopped"}</Status>;
  }
  if (!status?.responds) {
    return <Status tone="danger">Down</Status>;
  }
  if (node?.state === "draining") {
    return <Status tone="warning">Draining</Status>;
  }
  return <Status tone="success">{node?.role === "replica" ? "Read replica" : "Active"}</Status>;
}
