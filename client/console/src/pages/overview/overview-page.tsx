// The state of the cluster, from one RPC that `flotilla status` also prints.

import "./overview.css";

import type { v1 } from "flotilla-db";
import { Database, Upload } from "lucide-preact";

import { useCall } from "../../app";
import { connection } from "../../app/session";
import { useStore } from "../../app/store";
import { Button, EmptyCard, Loaded, Notice, PageHeader, Status } from "../../ui";
import { MovesCard } from "../ring/moves";
import { Attention } from "./attention";
import { Nodes } from "./nodes";
import { RunningRequests } from "./running-requests";
import { Totals } from "./totals";
import { SlowQueries, Traffic } from "./traffic";
import { Usage } from "./usage";

const POLL_MS = 3_000;

export function OverviewPage() {
  const load = useCall("cluster/summary", {}, { pollMs: POLL_MS });
  const isLive = useStore(connection) === "connected" && !load.error;
  const badge = <Status tone={isLive ? "info" : "warning"}>{isLive ? "Live" : "Outdated"}</Status>;
  return (
    <>
      <PageHeader
        title="Overview"
        badge={load.data && badge}
        actions={load.data && <span class="small muted">Version {load.data.version}</span>}
      />
      <Loaded load={load}>{(summary) => <Summary summary={summary} isLive={isLive} />}</Loaded>
      <RunningRequests />
    </>
  );
}

function Summary({ summary, isLive }: { summary: v1.SummaryResponse; isLive: boolean }) {
  const { notices, is_limited: isLimited } = summary;
  return (
    <>
      {notices.length > 0 && <Attention notices={notices} />}
      {notices.length === 0 && isLive && <Notice tone="success" title="Nothing needs attention." />}
      <Totals summary={summary} />
      {!isLimited && summary.totals?.collections === 0 && <FirstSteps />}
      {isLimited ? (
        <Notice tone="neutral">
          The figures cover only the collections that your key may read. Requests, backups, memory and disk
          require a key for the whole cluster.
        </Notice>
      ) : (
        <Traffic samples={summary.traffic} />
      )}
      <Nodes summary={summary} />
      {summary.moves.length > 0 && <MovesCard pageSize={5} summary={summary} />}
      {!isLimited && <Usage nodes={summary.nodes} />}
      <SlowQueries summary={summary} />
    </>
  );
}

function FirstSteps() {
  const action = (
    <Button variant="primary" icon={Upload} href="#/import">
      Import a file
    </Button>
  );
  return (
    <EmptyCard icon={Database} title="No collections yet" actions={action}>
      Import a CSV or JSON Lines file, or run <code>flotilla collections create</code>.
    </EmptyCard>
  );
}
