// Planned, open and finished moves.

import type { v1 } from "flotilla-db";
import { ArrowRight } from "lucide-preact";
import type { ComponentChildren } from "preact";

import { partitionHref } from "../../app";
import {
  Badge,
  Card,
  type Column,
  formatBytes,
  formatCount,
  formatPercent,
  plainNames,
  plural,
  Progress,
  sentence,
  Table,
  type Tone,
  truncate,
} from "../../ui";
import { NodeName } from "./nodes";

const STATE_TONES: Partial<Record<v1.MoveState, Tone>> = {
  done: "success",
  failed: "danger",
  aborted: "warning",
};

export function isOpen({ state }: v1.Move): boolean {
  return state === "queued" || state === "running";
}

export function openMoveCount({ totals }: v1.SummaryResponse): number {
  return Number(totals?.moves_running ?? 0) + Number(totals?.moves_queued ?? 0);
}

function MoveRoute({ add, remove, slots, to_partition }: v1.Move) {
  if (slots.length > 0) {
    return `${plural(slots.length, "slot")} to partition ${to_partition}`;
  }
  if (add === remove || !add || !remove) {
    const change = add ? "Add to" : "Remove from";
    return (
      <span class="ring-inline ring-route">
        {add === remove ? "Rebuild on" : change} <NodeName id={add || remove} />
      </span>
    );
  }
  return (
    <span class="ring-inline ring-route">
      <NodeName id={remove} />
      <ArrowRight class="muted" />
      <span class="sr-only"> to </span>
      <NodeName id={add} />
    </span>
  );
}

function MoveState({ id, state, progress, note }: v1.Move) {
  return (
    <>
      {state === "running" ? (
        <div class="ring-inline">
          <Progress label={`Move ${id}`} value={Number(progress)} />
          {formatPercent(Number(progress))}
        </div>
      ) : (
        <Badge tone={STATE_TONES[state]}>{sentence(state)}</Badge>
      )}
      {note && <p class="ring-note">{sentence(note)}</p>}
    </>
  );
}

export const PLANNED_MOVE_COLUMNS: Column<v1.Move>[] = [
  {
    header: "Partition",
    cell: ({ collection, partition }) =>
      collection ? (
        <a href={partitionHref(partition)}>{`${truncate(plainNames(collection), 40)} / ${partition}`}</a>
      ) : (
        <span class="muted">{`${partition} (deleted)`}</span>
      ),
  },
  { header: "Move", cell: MoveRoute },
  { header: "Size", cell: (move) => formatBytes(move.bytes), numeric: true, wide: true },
];

interface MovesCardProps {
  summary: v1.SummaryResponse;
  pageSize: number;
  actions?: ComponentChildren;
  /** Follow the standard columns. */
  columns?: Column<v1.Move>[];
  children?: ComponentChildren;
}

export function MovesCard({ summary, pageSize, actions, columns = [], children }: MovesCardProps) {
  const { moves, totals } = summary;
  const sentences = [
    summary.moves_paused && "Paused: no further move starts.",
    `${formatCount(totals?.moves_running ?? 0)} running, ${formatCount(totals?.moves_queued ?? 0)} queued.`,
    openMoveCount(summary) > moves.length && `The table shows the first ${moves.length}.`,
  ];
  return (
    <Card title="Moves" description={sentences.filter(Boolean).join(" ")} actions={actions} flush>
      {children}
      <Table
        label="Moves"
        rows={moves}
        rowKey={(move) => move.id}
        pageSize={pageSize}
        empty="No replicas or slots have moved recently."
        columns={[
          { header: "State", cell: MoveState },
          ...PLANNED_MOVE_COLUMNS,
          { header: "Reason", cell: (move) => move.reason, wide: true },
          ...columns,
        ]}
      />
    </Card>
  );
}
