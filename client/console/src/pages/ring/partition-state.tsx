import type { v1 } from "flotilla-db";

import { Status } from "../../ui";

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
    return <Status tone="danger">No leader</Status>;
  }
  if (replicas.some((replica) => !hasFigures(replica) && replica.node !== change?.add)) {
    return <Status tone="warning">Degraded</Status>;
  }
  if (change || slot_move?.from === id || slot_move?.to === id) {
    return <Status tone="info">Moving</Status>;
  }
  return <Status tone="success">Healthy</Status>;
}
