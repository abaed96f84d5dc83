import "../ring/ring.css";
import "./operations.css";

import type { v1 } from "flotilla-db";
import { Pause, Play, Scale, Scaling } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

import { client, useAction, useCall, useClusterRight } from "../../app";
import {
  ActionDialog,
  actionsColumn,
  Button,
  ChangeError,
  type Column,
  formatBytes,
  formatCount,
  Loaded,
  Notice,
  PageHeader,
  plural,
  TableCard,
  toast,
} from "../../ui";
import { isOpen, MovesCard, openMoveCount } from "../ring/moves";
import { nodeAddress, NodeName, NodeState } from "../ring/nodes";
import { Backups } from "./backups";
import { listNodes, NodeDialog, RebalanceDialog, ScaleDialog } from "./move-dialogs";
import { Syncs } from "./syncs";

const POLL_MS = 2_000;

export function OperationsPage() {
  const summary = useCall("cluster/summary", {}, { pollMs: POLL_MS });
  const isAdmin = useClusterRight("admin");
  return (
    <>
      <PageHeader
        title="Operations"
        description="Each operation shows its plan before it changes anything."
      />
      {!isAdmin && <Notice>To change nodes and moves, you need the role admin on all collections.</Notice>}
      <Loaded load={summary}>
        {(data) => (
          <>
            {data.nodes.some(({ node }) => node?.state === "draining") && <ScaleProgress isAdmin={isAdmin} />}
            <Nodes summary={data} isAdmin={isAdmin} />
            <Moves summary={data} isAdmin={isAdmin} />
          </>
        )}
      </Loaded>
      <Backups />
      {isAdmin && <Syncs />}
    </>
  );
}

function ScaleProgress({ isAdmin }: { isAdmin: boolean }) {
  const status = useCall("cluster/status", {}, { pollMs: POLL_MS });
  const cancel = useAction(() => client().call("cluster/scale", {}));
  if (!status.data?.target) {
    return null;
  }
  const { target, leaving } = status.data;
  const isDone = leaving.every(({ released }) => released);
  const nodes = listNodes(leaving.map(({ node }) => node));
  const remaining = leaving.reduce((sum, { replicas }) => sum + Number(replicas), 0);
  return (
    <>
      <Notice
        tone={isDone ? "success" : "info"}
        title={`Scaling to ${plural(target, "shard node")}`}
        actions={
          <Button small disabled={!isAdmin} busy={cancel.isRunning} onClick={cancel.run}>
            Cancel scaling
          </Button>
        }
      >
        {isDone
          ? `You can stop ${nodes} now.`
          : `Keep ${nodes} running: ${plural(remaining, "replica")} left to move.`}
      </Notice>
      <ChangeError error={cancel.error} />
    </>
  );
}

interface SectionProps {
  summary: v1.SummaryResponse;
  isAdmin: boolean;
}

const NODE_COLUMNS: Column<v1.NodeSummary>[] = [
  { header: "Node", cell: ({ node }) => <NodeName id={node!.id} /> },
  { header: "State", cell: NodeState },
  { header: "Address", cell: ({ node }) => <span class="muted">{nodeAddress(node!)}</span>, wide: true },
  { header: "Zone", cell: ({ node }) => node!.zone || "–", wide: true },
  { header: "Ordinal", cell: ({ node }) => node!.ordinal ?? "–", numeric: true, wide: true },
  { header: "Replicas", cell: (row) => formatCount(row.replicas), numeric: true, wide: true },
  {
    header: "Free disk",
    cell: ({ resources }) => (resources ? formatBytes(resources.disk_free_bytes) : "–"),
    numeric: true,
    wide: true,
  },
];

function Nodes({ summary, isAdmin }: SectionProps) {
  const [dialog, setDialog] = useState<ComponentChildren>(null);
  const nodes = summary.nodes.map(({ node }) => node!);

  const close = () => setDialog(null);

  function renderAction({ node, replicas }: v1.NodeSummary) {
    const { id, role, state } = node!;
    const isRemovable = role === "replica" || (state === "draining" && !replicas);
    const verb = isRemovable ? "Remove" : "Drain";
    const label = !isRemovable && state === "draining" ? "Continue to drain" : verb;
    return (
      <Button
        small
        disabled={!isAdmin || nodes.length === 1}
        aria-label={`${label} node ${id}`}
        onClick={() => setDialog(<NodeDialog verb={verb} node={id} onClose={close} />)}
      >
        {label}
      </Button>
    );
  }

  const actions = (
    <>
      <Button icon={Scale} disabled={!isAdmin} onClick={() => setDialog(<RebalanceDialog onClose={close} />)}>
        Rebalance
      </Button>
      <Button
        icon={Scaling}
        disabled={!isAdmin}
        onClick={() => setDialog(<ScaleDialog nodes={nodes} onClose={close} />)}
      >
        Scale
      </Button>
    </>
  );
  const description =
    nodes.length === 1 ? "A drain requires further nodes." : "Drain a node before you remove it.";
  return (
    <>
      <TableCard
        label="Nodes"
        description={description}
        actions={actions}
        rows={summary.nodes}
        rowKey={({ node }) => node!.id}
        columns={[...NODE_COLUMNS, actionsColumn(renderAction)]}
        pageSize={20}
      />
      {dialog}
    </>
  );
}

function Moves({ summary, isAdmin }: SectionProps) {
  const [moveToAbort, setMoveToAbort] = useState<v1.Int64 | undefined>(undefined);
  const isPaused = summary.moves_paused;
  const toggle = useAction(async () => {
    await client().call("cluster/control", { control: isPaused ? "resume" : "pause" });
    toast(isPaused ? "The moves continue." : "The moves are paused.");
  });

  function renderAbort(move: v1.Move) {
    return (
      isOpen(move) && (
        <Button
          small
          disabled={!isAdmin}
          aria-label={`Abort move ${move.id}`}
          onClick={() => setMoveToAbort(move.id)}
        >
          Abort
        </Button>
      )
    );
  }

  const actions = (
    <>
      {openMoveCount(summary) > 0 && (
        <Button disabled={!isAdmin} onClick={() => setMoveToAbort(0)}>
          Abort all
        </Button>
      )}
      <Button icon={isPaused ? Play : Pause} disabled={!isAdmin} busy={toggle.isRunning} onClick={toggle.run}>
        {isPaused ? "Resume" : "Pause"}
      </Button>
    </>
  );
  return (
    <>
      <MovesCard summary={summary} pageSize={8} actions={actions} columns={[actionsColumn(renderAbort)]}>
        <ChangeError error={toggle.error} />
      </MovesCard>
      {moveToAbort !== undefined && (
        <AbortDialog move={moveToAbort} onClose={() => setMoveToAbort(undefined)} />
      )}
    </>
  );
}

/** The id 0 selects all moves. */
function AbortDialog({ move, onClose }: { move: v1.Int64; onClose(): void }) {
  const abort = useAction(() => client().call("cluster/control", { control: "abort", move }).then(onClose));
  return (
    <ActionDialog
      title={move ? "Abort this move" : "Abort all moves"}
      onClose={onClose}
      verb="Abort"
      variant="danger"
      action={abort}
    >
      <p>
        The data stays at its source. The cluster plans a move again if scaling or healing requires it. A
        drain stops until you continue it: its node does not become active again.
      </p>
    </ActionDialog>
  );
}
