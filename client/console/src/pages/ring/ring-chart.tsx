// Draws the slots as a circle. From the outside, its bands show the moves, the leaders and the other replicas.
// The tables beside it contain the same facts and links for keyboards and screen readers.

import { arc, pointRadial } from "d3-shape";
import type { v1 } from "flotilla-db";
import { useMemo, useState } from "preact/hooks";

import { navigate, partitionHref } from "../../app";
import { classes, formatCount, plural } from "../../ui";
import { isOpen } from "./moves";
import { nodeColor } from "./nodes";
import { hasFigures } from "./partition-state";
import { groupedPositions, slotsByPartition, toRuns } from "./slots";

interface Band {
  innerRadius: number;
  outerRadius: number;
}

const LABEL_RADIUS = 204;
const MOVE_BAND = { innerRadius: 178, outerRadius: 186 };
const LEADER_BAND = { innerRadius: 142, outerRadius: 172 };
const HOLE_RADIUS = 92;
/** A smaller share of the circle has no room for a label. */
const LABEL_SHARE_MIN = 1 / 40;

class RingGeometry {
  readonly #positions: number[];
  readonly #arc = arc();

  constructor(owners: number[], moves: Transfer[], isGrouped: boolean) {
    this.#positions = isGrouped ? groupedPositions(owners, moves) : [...owners.keys()];
    const arcCount = isGrouped ? new Set(owners).size : owners.length;
    if (arcCount <= 256) {
      this.#arc
        .cornerRadius(3)
        .padRadius(100)
        .padAngle(Math.min(0.04, 1.5 / arcCount));
    }
  }

  /** Returns one SVG path for all slots. `share` shortens each of its arcs. */
  path(slots: number[], band: Band, share = 1): string {
    const arcs = toRuns(slots.map((slot) => this.#positions[slot]!)).map(({ start, end }) =>
      this.#arc({
        ...band,
        startAngle: this.#angle(start),
        endAngle: this.#angle(start + (end - start) * share),
      }),
    );
    return arcs.join("");
  }

  labelPosition(slots: number[]): { x: number; y: number } {
    const middle = slots.reduce((sum, slot) => sum + this.#positions[slot]! + 0.5, 0) / slots.length;
    const [x, y] = pointRadial(this.#angle(middle), LABEL_RADIUS);
    return { x, y };
  }

  #angle(position: number): number {
    return (2 * Math.PI * position) / this.#positions.length;
  }
}

function followerBand(index: number, count: number): Band {
  const step = Math.min(13, (LEADER_BAND.innerRadius - HOLE_RADIUS) / count);
  const innerRadius = LEADER_BAND.innerRadius - (index + 1) * step;
  return { innerRadius, outerRadius: innerRadius + 0.7 * step };
}

/** The slots that an open move copies, and the node that receives them. */
interface Transfer {
  slots: number[];
  node: v1.Int64;
  /** 0 to 1; absent while the move is queued. */
  progress?: number;
}

function findTransfers({ placement, partitions, moves }: RingChartProps): Transfer[] {
  const owned = slotsByPartition(placement);
  const leaders = new Map(partitions.map(({ id, leader }) => [id, leader]));
  const transfers = new Map<v1.Int64, Transfer>();
  // The placement contains all running moves. `moves` has their progress, but is limited in length.
  for (const { id, change } of placement.partitions) {
    if (change) {
      transfers.set(change.move, { slots: owned.get(id)!, node: change.add, progress: 0 });
    }
  }
  if (placement.slot_move) {
    const { move, slots, to } = placement.slot_move;
    transfers.set(move, { slots, node: leaders.get(to) ?? 0, progress: 0 });
  }
  for (const move of moves.filter((move) => isOpen(move) && owned.has(move.partition))) {
    // After a split of ranges, the moves can be newer than the placement.
    const slots = move.slots.filter((slot) => slot < placement.slots.length);
    transfers.set(move.id, {
      slots: move.to_partition ? slots : owned.get(move.partition)!,
      node: leaders.get(move.to_partition) ?? move.add,
      progress: move.state === "running" ? Number(move.progress) : transfers.get(move.id)?.progress,
    });
  }
  return [...transfers.values()];
}

interface RingChartProps {
  placement: v1.CollectionPlacement;
  partitions: v1.PartitionDetail[];
  moves: v1.Move[];
  /** Places the slots of each partition next to each other, instead of in numerical order. */
  isGrouped: boolean;
  /** Dims all other nodes; 0: none. */
  selectedNode: number;
}

export function RingChart(props: RingChartProps) {
  const { placement, partitions } = props;
  const [hoveredId, setHoveredId] = useState<v1.Int64>(0);
  // A hover changes only the text in the centre, and not up to 5,000 arcs.
  const bands = useMemo(() => <RingBands {...props} onHover={setHoveredId} />, [props]);
  const hovered = partitions.find(({ id }) => id === hoveredId);
  const count = (slotsByPartition(placement).get(hoveredId) ?? placement.slots).length;
  const owner = hovered ? `partition ${hovered.id}` : plural(partitions.length, "partition");
  return (
    <svg
      class="ring-chart"
      viewBox="-220 -220 440 440"
      role="img"
      aria-label={`Ring: ${plural(count, "slot")} in ${owner}`}
    >
      {bands}
      <text class="ring-total" y={-12}>
        {formatCount(count)}
      </text>
      <text y={18}>{`${count === 1 ? "slot" : "slots"} in ${owner}`}</text>
      {hovered && <text y={38}>{hovered.leader ? `Leader: node ${hovered.leader}` : "No leader"}</text>}
    </svg>
  );
}

function RingBands(props: RingChartProps & { onHover(partition: v1.Int64): void }) {
  const { placement, partitions, isGrouped, selectedNode, onHover } = props;
  const owned = slotsByPartition(placement);
  const transfers = findTransfers(props);
  const geometry = new RingGeometry(placement.slots, transfers, isGrouped);
  const total = placement.slots.length;
  const ticks = new Set(Array.from({ length: 8 }, (_, index) => Math.floor((index * total) / 8)));

  function drawReplica(node: v1.Int64, path: string, isAvailable: boolean) {
    const names = classes(
      !isAvailable && "ring-outline",
      selectedNode > 0 && node !== selectedNode && "ring-dimmed",
    );
    return <path class={names} style={{ color: nodeColor(node) }} d={path} />;
  }

  function drawPartition({ id, leader, replicas }: v1.PartitionDetail) {
    const slots = owned.get(id) ?? [];
    const followers = replicas.filter(({ node }) => node !== leader);
    const hasLabel = isGrouped && slots.length >= total * LABEL_SHARE_MIN;
    return (
      <g
        key={id}
        class="ring-sector"
        onPointerEnter={() => onHover(id)}
        onPointerLeave={() => onHover(0)}
        onClick={() => navigate(partitionHref(id))}
      >
        {drawReplica(leader, geometry.path(slots, LEADER_BAND), leader > 0)}
        {followers.map((replica, index) =>
          drawReplica(
            replica.node,
            geometry.path(slots, followerBand(index, followers.length)),
            hasFigures(replica),
          ),
        )}
        {hasLabel && <text {...geometry.labelPosition(slots)}>{`P${id}`}</text>}
      </g>
    );
  }

  return (
    <g class={isGrouped ? "ring-grouped" : undefined}>
      {partitions.map(drawPartition)}
      {transfers.map(({ slots, node, progress }) => (
        <g
          class={classes("ring-move", progress !== undefined && "ring-running")}
          style={{ color: nodeColor(node) }}
        >
          <path class="ring-track" d={geometry.path(slots, MOVE_BAND)} />
          <path d={geometry.path(slots, MOVE_BAND, progress ?? 0)} />
        </g>
      ))}
      {!isGrouped && [...ticks].map((slot) => <text {...geometry.labelPosition([slot])}>{slot}</text>)}
    </g>
  );
}

const LEGEND = { leader: "Leader", replica: "Other replica", missing: "Unavailable", move: "Move" };

export function RingLegend() {
  return (
    <ul class="chart-legend ring-legend">
      {Object.entries(LEGEND).map(([kind, label]) => (
        <li>
          <span class={`ring-key-${kind}`} />
          {label}
        </li>
      ))}
    </ul>
  );
}
