// The operations that move replicas between nodes.

import { stringifyJson, type v1 } from "flotilla-db";
import { useState } from "preact/hooks";

import { client, useCall, useCaller, useDebounced } from "../../app";
import {
  Card,
  CodeBlock,
  formatBytes,
  formatCount,
  formatDuration,
  Input,
  Notice,
  plural,
  sentence,
  Stat,
  Stats,
  Table,
  toast,
} from "../../ui";
import { PLANNED_MOVE_COLUMNS } from "../ring/moves";
import { type OperationProps, PlanDialog, PlanWarnings } from "./plan-dialog";

const NODES_MAX = 1_000;
const SEEDS_MAX = 3;

/** Omits the sizes, which change with each write. */
function describeEffect({ moves, scale, is_impossible }: v1.PlanResponse): string {
  const routes = moves.map(({ partition, add, remove }) => [partition, add, remove]);
  return stringifyJson({ routes, scale, is_impossible });
}

async function applyPlan(goal: v1.PlanRequest, shown: v1.PlanResponse): Promise<void> {
  // Any change of a collection raises the epoch, so a comparison of epochs would reject valid plans.
  const current = await client().call("cluster/plan", goal);
  // Under load, each plan for a rebalance can select other replicas, and nobody could confirm one.
  const isSameRebalance = goal.rebalance && current.epoch === shown.epoch;
  if (!isSameRebalance && describeEffect(current) !== describeEffect(shown)) {
    throw new Error("The cluster has changed, so nothing was started. Review the new plan.");
  }
  if (goal.scale === undefined) {
    await client().call("cluster/apply", { plan: goal, epoch: current.epoch });
  } else {
    await client().call("cluster/scale", { to: goal.scale });
  }
  toast(
    current.moves.length > 0
      ? `Requested ${plural(current.moves.length, "move")}.`
      : "The change is applied.",
  );
}

function hasEffect(goal: v1.PlanRequest, { scale, moves }: v1.PlanResponse): boolean {
  if (scale) {
    return scale.leaving.length + scale.returning.length > 0;
  }
  return !goal.rebalance || moves.length > 0;
}

interface GoalDialogProps extends OperationProps {
  goal: v1.PlanRequest;
  /** False while the input is invalid or changing. */
  isComplete?: boolean;
}

function GoalDialog({ goal, isComplete, ...rest }: GoalDialogProps) {
  return (
    <PlanDialog
      {...rest}
      plan={useCall("cluster/plan", goal, { enabled: isComplete })}
      renderPlan={MovePlan}
      canStart={(plan) => !plan.is_impossible && hasEffect(goal, plan)}
      start={(plan) => applyPlan(goal, plan)}
    />
  );
}

function MovePlan({ moves, bytes, seconds, warnings, is_impossible, scale }: v1.PlanResponse) {
  if (is_impossible) {
    return (
      <PlanWarnings
        title="This is not possible now. Add a shard node, or start the nodes that are down."
        warnings={warnings}
      />
    );
  }
  return (
    <>
      {scale && scale.leaving.length > 0 && <Notice>The cluster drains {listNodes(scale.leaving)}.</Notice>}
      {scale && scale.returning.length > 0 && (
        <Notice>The cluster reactivates {listNodes(scale.returning)}.</Notice>
      )}
      <PlanWarnings warnings={warnings} />
      {moves.length > 0 && (
        <Stats>
          <Stat label="Moves" value={formatCount(moves.length)} />
          <Stat label="To copy" value={formatBytes(bytes)} />
          <Stat
            label="Copy time"
            value={`≈ ${formatDuration(Math.max(Math.round(Number(seconds)), 1) * 1_000)}`}
          />
        </Stats>
      )}
      <Card flush>
        <Table
          label="Planned moves"
          rows={moves}
          columns={PLANNED_MOVE_COLUMNS}
          pageSize={8}
          empty="No replica has to move."
        />
      </Card>
    </>
  );
}

export function listNodes(ids: v1.Int64[]): string {
  return `${ids.length === 1 ? "node" : "nodes"} ${new Intl.ListFormat("en").format(ids.map(String))}`;
}

export function RebalanceDialog({ onClose }: { onClose(): void }) {
  return (
    <GoalDialog verb="Rebalance" goal={{ rebalance: {} }} onClose={onClose}>
      <p class="muted">Spreads the replicas evenly over the active nodes. Reads and writes continue.</p>
    </GoalDialog>
  );
}

export function NodeDialog(props: { verb: "Drain" | "Remove"; node: v1.Int64; onClose(): void }) {
  const { verb, node, onClose } = props;
  const goal = verb === "Drain" ? { drain: node } : { remove: node };
  return (
    <GoalDialog title={`${verb} node ${node}`} verb={verb} goal={goal} isIrreversible onClose={onClose}>
      <p class="muted">
        {verb === "Drain"
          ? "Moves all replicas to other nodes. Reads and writes continue. You cannot reactivate a drained node: you can only remove it."
          : "Removes the node from the cluster. If its process still runs, it exits."}
      </p>
    </GoalDialog>
  );
}

export function ScaleDialog({ nodes, onClose }: { nodes: v1.Node[]; onClose(): void }) {
  const shardNodes = nodes.filter(({ role }) => role !== "replica");
  const activeCount = shardNodes.filter(({ state }) => state !== "draining").length;
  const [text, setText] = useState(String(activeCount));
  const isSettled = useDebounced(text, 200) === text;
  const status = useCall("cluster/status").data;
  const target = Number(text);
  const isValid = Number.isInteger(target) && target >= 1 && target <= NODES_MAX;
  // Only the nodes that a scaling drains can become active again.
  const usableCount = status?.target ? shardNodes.length : activeCount;
  const isGrowth = isValid && target > usableCount;
  const advice = status?.desired_shard_nodes
    ? `Recommended: ${status.desired_shard_nodes}. ${sentence(status.desired_note)}`
    : "";
  return (
    <GoalDialog
      verb="Scale"
      goal={{ scale: target }}
      isComplete={isValid && isSettled && !isGrowth && target !== activeCount}
      onClose={onClose}
    >
      <p class="muted">
        A lower number drains the nodes with the highest ordinals. You can cancel this until you stop them.
      </p>
      {status?.operator_note && (
        <Notice
          tone="warning"
          title="The Kubernetes operator manages the number of nodes, and can revert your change."
        >
          {sentence(status.operator_note)}
        </Notice>
      )}
      <Input
        label="Shard nodes"
        hint={`Active: ${activeCount}. ${advice}`}
        error={!isValid && `Enter a whole number from 1 to ${formatCount(NODES_MAX)}.`}
        type="number"
        min={1}
        max={NODES_MAX}
        value={text}
        onValue={setText}
      />
      {isGrowth && <GrowthSteps nodes={shardNodes} count={target - usableCount} />}
    </GoalDialog>
  );
}

function GrowthSteps({ nodes, count }: { nodes: v1.Node[]; count: number }) {
  const ordinal = Math.max(nodes.length, ...nodes.map((node) => (node.ordinal ?? 0) + 1));
  const summary = useCall("cluster/summary").data;
  const hasSecrets = useCaller().has_authentication;
  if (!summary) {
    return null;
  }
  const members = summary.nodes.filter(({ node, status }) => status?.responds && node?.state !== "draining");
  const seeds = members.flatMap(({ node }) => node!.peer_address || []).slice(0, SEEDS_MAX);
  const isLocal = seeds.every((seed) => /^(127\.|localhost:|\[::1\])/.test(seed));
  const hasConfig = hasSecrets || !isLocal;
  const command = [
    `flotilla node --data ./node-${ordinal} --shard-id ${ordinal}`,
    hasConfig && "--config node.yaml",
    isLocal ? "--port 0 --peer-port 0" : "--bind 0.0.0.0 --advertise HOST",
    ...(seeds.length > 0 ? seeds : ["127.0.0.1:15003"]).map((seed) => `--seed ${seed}`),
  ];
  return (
    <>
      <Notice title={`Start ${plural(count, "more node")}, then rebalance.`}>
        The cluster cannot start processes. On Kubernetes, raise the number of shard nodes in the chart.
        {seeds.length === 0 && (
          <>
            {" "}
            First restart this server with <code>flotilla node</code>, so that others can join it.
          </>
        )}
        <p>
          Each node needs the settings of the others
          {hasConfig && (
            <>
              , here in <code>node.yaml</code>
            </>
          )}
          , with their cluster key (<code>security.cluster_key_file</code>) or certificates, if they have any.
        </p>
      </Notice>
      <CodeBlock label="Command for the next node" text={command.filter(Boolean).join(" ")} />
    </>
  );
}
