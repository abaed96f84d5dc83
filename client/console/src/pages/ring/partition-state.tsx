import type { v1 } from "flotilla-db";

import { Badge } from "../../ui";

export function hasFigures({ state }: v1.ReplicaDetail): boolean {
  return state === "active" || state === "idle";
}

/** The replica that represents the partition: its leader, or else any replica that responds. */
export function mainReplica({ leader, replicas }: v1.PartitionDetail): v1.ReplicaDetail | undefined {
  const responding = replicas.filter(hasFigures);
  return responding.find(({ node }) => node === leader) ?? responding[0];
}

export function PartitionState(props: { partition: v1.PartitionDetail; placement: v1.CollectionPlacement }) {
  const { id, leader, replicas } = props.partition;
  const { partitions, slot_move } = props.placement;
  const change = partitions.find((partition) => partition.id === id)?.change;
  if (!leader) {
    return (
      <Badge tone="danger" dot>
        No leader
      </Badge>
    );
  }
  if (replicas.some((replica) => !hasFigures(replica) && replica.node !== change?.add)) {
    return (
      <Badge tone="warning" dot>
        Degraded
      </Badge>
    );
  }
  if (change || slot_move?.from === id || slot_move?.to === id) {
    return (
      <Badge tone="info" dot>
        Moving
      </Badge>
    );
  }
  return (
    <Badge tone="success" dot>
      Healthy
    </Badge>
  );
}
