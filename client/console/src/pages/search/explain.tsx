// How the server executed a search: the flow of hits through the stages, then words and partitions.

import type { Payload, SearchResult, v1 } from "flotilla-db";
import { ArrowDown } from "lucide-preact";

import { Badge, formatBytes, formatCount, formatDuration, formatNumber, plural, Table } from "../../ui";
import { stageTree, type StageTree } from "./response";

const STAGE_NAMES: Record<string, string> = {
  nearest: "Vector search",
  examples: "Search by example",
  text: "Full-text search",
  fuse: "Fusion",
  rerank: "Reranking",
};

const METHOD_NAMES: Record<string, string> = {
  exact: "vector scan",
  codes: "quantized scan",
  filtered_graph: "filtered graph",
  postings: "text index",
  texts: "text scan",
};

export function formatMicros(micros: number | bigint): string {
  return formatDuration(Number(micros) / 1000);
}

/** Illustrates the number beside it. `share` is 0 to 1. */
export function Bar({ share }: { share: number }) {
  return <span class="search-bar" style={{ backgroundSize: `${share * 100}% 100%` }} />;
}

export function Explain({ result }: { result: SearchResult<Payload> }) {
  const root = stageTree(result.stages);
  const embedding = result.stages.find(({ kind }) => kind === "embed");
  const words = result.text_plan?.words ?? [];
  return (
    <>
      {root && (
        <figure class="search-flow" aria-label="Stages">
          <Stage stage={root} totalMicros={Number(root.micros)} />
          <Badge tone="info">Result</Badge>
          <figcaption class="small muted">
            The time of a stage includes that of its inputs.
            {embedding && ` Embedding the query took another ${formatMicros(embedding.micros)}.`}
            {result.cost &&
              ` The query used ${formatMicros(result.cost.cpu_micros)} of CPU and read ${formatBytes(result.cost.bytes_read)}.`}
          </figcaption>
        </figure>
      )}
      {words.length > 0 && <Words words={words} />}
      <Partitions plans={result.plans} />
    </>
  );
}

function Stage({ stage, totalMicros }: { stage: StageTree; totalMicros: number }) {
  return (
    <>
      {stage.inputs.length > 0 && (
        <ul>
          {stage.inputs.map((input) => (
            <li>
              <Stage stage={input} totalMicros={totalMicros} />
            </li>
          ))}
        </ul>
      )}
      <div class="search-stage">
        <strong>{STAGE_NAMES[stage.kind] ?? stage.kind}</strong>
        <span class="small muted">{formatMicros(stage.micros)}</span>
        <Bar share={Number(stage.micros) / (totalMicros || 1)} />
      </div>
      <span class="search-edge small">
        <ArrowDown />
        {plural(stage.hits, "hit")}
      </span>
    </>
  );
}

function Words({ words }: { words: v1.TextWord[] }) {
  return (
    <div class="card card-flush">
      <Table
        label="Weights of the words"
        rows={words}
        pageSize={10}
        columns={[
          { header: "Word", cell: (word) => word.word },
          { header: "Variants", numeric: true, wide: true, cell: (word) => formatCount(word.matching_words) },
          { header: "Records", numeric: true, cell: (word) => formatCount(word.records) },
          { header: "Weight", numeric: true, cell: (word) => formatNumber(Number(word.weight)) },
        ]}
      />
    </div>
  );
}

function methodsOf({ plan, ef }: v1.PartitionPlan): string {
  const methods = [...new Set(plan.match(/\w+/g))].map((method) => METHOD_NAMES[method] ?? method);
  return (methods.join(", ") || "–") + (ef > 0 ? ` (ef ${ef})` : "");
}

function Partitions({ plans }: { plans: v1.PartitionPlan[] }) {
  const microsMax = Math.max(1, ...plans.map((plan) => Number(plan.micros)));
  const time = (plan: v1.PartitionPlan) => (
    <span class="search-score">
      {plan.cached ? "Cached" : formatMicros(plan.micros)}
      <Bar share={Number(plan.micros) / microsMax} />
    </span>
  );
  return (
    <div class="card card-flush">
      <Table
        label="Partitions"
        rows={plans}
        pageSize={12}
        columns={[
          { header: "Partition", cell: (plan) => String(plan.partition) },
          { header: "Method", cell: methodsOf },
          {
            header: "Filter matches",
            numeric: true,
            wide: true,
            cell: ({ matches }) => (matches === undefined ? "–" : formatCount(matches)),
          },
          { header: "Visited", numeric: true, wide: true, cell: (plan) => formatCount(plan.visited) },
          { header: "Wait", numeric: true, wide: true, cell: (plan) => formatMicros(plan.waited_micros) },
          { header: "Time", numeric: true, cell: time },
        ]}
      />
    </div>
  );
}
