import "./ring.css";

import { stringifyJson, type v1 } from "flotilla-db";

import { collectionHref, href, useCall, useParam } from "../../app";
import {
  Badge,
  Button,
  Card,
  type Column,
  formatBytes,
  formatCount,
  formatPercent,
  Loaded,
  Notice,
  PageHeader,
  plainNames,
  plural,
  Select,
  sentence,
  Stat,
  Stats,
  Status,
  TableCard,
  truncate,
} from "../../ui";
import { NodeName } from "./nodes";
import { hasFigures, mainReplica, PartitionState } from "./partition-state";
import { formatSlots, slotsByPartition, toRuns } from "./slots";

/** The limit of the server for one replica. */
const SEGMENTS_MAX = 1_000;

export function PartitionPage({ id }: { id: number }) {
  const load = useCall("cluster/partitions", { partition: id }, { pollMs: 2_000 });
  const placement = load.data?.placement;
  const partition = load.data?.partitions[0];
  const collection = placement?.collection?.spec?.name;
  const props = placement && partition && { placement, partition };
  return (
    <>
      <PageHeader
        title={`Partition ${id}`}
        crumbs={[{ label: "Ring", href: href("/ring", { collection }) }]}
        badge={props && <PartitionState {...props} />}
        description={
          collection && (
            <>
              Part of the collection{" "}
              <a href={collectionHref(collection)}>{truncate(plainNames(collection), 60)}</a>
            </>
          )
        }
      />
      <Loaded load={load}>{() => props && <PartitionDetails {...props} />}</Loaded>
    </>
  );
}

interface PartitionProps {
  placement: v1.CollectionPlacement;
  partition: v1.PartitionDetail;
}

function PartitionDetails({ placement, partition }: PartitionProps) {
  const slots = slotsByPartition(placement).get(partition.id) ?? [];
  const main = mainReplica(partition);
  const spec = placement.collection!.spec!;
  const move = describeMove({ placement, partition });
  return (
    <>
      {move && (
        <Notice
          actions={
            <Button small href={href("/operations")}>
              Show the moves
            </Button>
          }
        >
          {move}
        </Notice>
      )}
      <Stats>
        <Stat
          label="Leader"
          value={partition.leader ? `Node ${partition.leader}` : "None"}
          hint={main && `in term ${main.term}`}
        />
        <Stat
          label="Slots"
          value={formatCount(slots.length)}
          hint={`of ${formatCount(placement.slots.length)}`}
        />
        <Stat
          label="Records"
          value={main ? formatCount(main.records) : "–"}
          hint={main && `in ${plural(main.segments.length, "segment")}`}
        />
        <Stat label="Size" value={main ? formatBytes(main.stored_bytes) : "–"} hint="per replica" />
      </Stats>
      <TableCard label="Replicas" rows={partition.replicas} columns={REPLICA_COLUMNS} />
      <Segments partition={partition} />
      <Card title={spec.strategy === "range" ? "Key ranges" : "Slots"}>
        <p class="mono small muted">
          {(spec.strategy === "range" ? formatKeyRanges(slots, spec.split_points) : formatSlots(slots)) ||
            "None"}
        </p>
      </Card>
    </>
  );
}

function describeMove({ placement, partition }: PartitionProps): string {
  const change = placement.partitions.find(({ id }) => id === partition.id)?.change;
  const move = placement.slot_move;
  if (move && [move.from, move.to].includes(partition.id)) {
    return `Partition ${move.to} is receiving ${plural(move.slots.length, "slot")} from partition ${move.from}.`;
  }
  if (change?.add) {
    const replaced = change.remove ? `, which replaces the one on node ${change.remove}` : "";
    return `Node ${change.add} is receiving a replica${replaced}.`;
  }
  return change ? `The cluster is removing the replica on node ${change.remove}.` : "";
}

function formatKeyRanges(slots: number[], splitPoints: v1.Key[]): string {
  const bounds = splitPoints.map((key) => stringifyJson(key));
  const ranges = toRuns(slots).map(({ start, end }) => {
    const upper = bounds[end - 1];
    return `from ${bounds[start - 1] ?? "the first key"} to ${upper ? `${upper} (exclusive)` : "the last key"}`;
  });
  return ranges.join(", ");
}

function figureColumn(
  header: string,
  format: (replica: v1.ReplicaDetail) => string,
): Column<v1.ReplicaDetail> {
  return { header, numeric: true, cell: (replica) => (hasFigures(replica) ? format(replica) : "–") };
}

const REPLICA_COLUMNS: Column<v1.ReplicaDetail>[] = [
  { header: "Node", cell: ({ node }) => <NodeName id={node} /> },
  { header: "Role", cell: ({ role }) => sentence(role) },
  {
    header: "State",
    cell: (replica) => (
      <>
        <Status tone={hasFigures(replica) ? "success" : "danger"}>{sentence(replica.state)}</Status>
        {replica.error && <p class="ring-note">{sentence(replica.error)}</p>}
        {replica.is_recall_low && <p class="ring-note">The measured recall is below its target.</p>}
      </>
    ),
  },
  figureColumn("Log index", (replica) => formatCount(replica.log_index)),
  figureColumn("Applied", (replica) => formatCount(replica.applied_index)),
  figureColumn("Lag", (replica) => plural(replica.lag_entries, "entry", "entries")),
  figureColumn("Records", (replica) => formatCount(replica.records)),
  figureColumn("Disk", (replica) => formatBytes(replica.disk_bytes)),
  figureColumn("Memory", (replica) => formatBytes(replica.memory_bytes)),
  figureColumn("Indexed", (replica) => formatPercent(Number(replica.index_progress))),
];

const SEGMENT_COLUMNS: Column<v1.SegmentDetail>[] = [
  { header: "Segment", cell: ({ id, is_sealed }) => (is_sealed ? `Segment ${id}` : "In memory") },
  {
    header: "State",
    cell: ({ is_sealed }) => (is_sealed ? <Badge>Sealed</Badge> : <Badge tone="info">Growing</Badge>),
  },
  {
    header: "Records",
    cell: ({ rows, deleted }) => formatCount(Number(rows) - Number(deleted)),
    numeric: true,
  },
  { header: "Deleted", cell: ({ deleted }) => formatCount(deleted), numeric: true },
  { header: "Size", cell: ({ bytes }) => formatBytes(bytes), numeric: true },
  {
    header: "Vector indexes",
    cell: ({ indexes }) =>
      Object.entries(indexes)
        .map(([vector, kind]) => `${vector}: ${kind}`)
        .join(", ") || "None",
  },
];

function Segments({ partition }: { partition: v1.PartitionDetail }) {
  const [chosen, setChosen] = useParam("node");
  const { replicas } = partition;
  const replica =
    replicas.find(({ node }) => String(node) === chosen) ?? mainReplica(partition) ?? replicas[0];
  if (!replica) {
    return null;
  }
  const options = replicas.map(({ node }) => ({ value: String(node), label: `Node ${node}` }));
  const limit =
    replica.segments.length >= SEGMENTS_MAX ? ` These are the first ${formatCount(SEGMENTS_MAX)}.` : "";
  return (
    <TableCard
      label="Segments"
      description={`Each replica has its own segments. Searches scan vectors without an index.${limit}`}
      actions={
        <Select
          label="Replica"
          hideLabel
          value={String(replica.node)}
          onValue={setChosen}
          options={options}
        />
      }
      rows={replica.segments}
      columns={SEGMENT_COLUMNS}
      pageSize={20}
      empty={hasFigures(replica) ? "This replica has no segments." : `This replica is ${replica.state}.`}
    />
  );
}
