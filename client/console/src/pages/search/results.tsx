// The result for one set of settings: its hits, its execution, or its request as code.

import type { Hit, Payload, SearchResult, v1 } from "flotilla-db";
import { ArrowDown, ArrowUp, Search, SearchX } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useMemo, useState } from "preact/hooks";

import { type Load, serverUrl, useCaller, useParam } from "../../app";
import {
  Badge,
  Button,
  Card,
  CodeBlock,
  EmptyState,
  ErrorNotice,
  Loading,
  plural,
  Segmented,
  Warnings,
} from "../../ui";
import { isFilterError } from "../collections/filter/text";
import { Picture } from "../collections/value-view";
import { isPicture } from "../collections/values";
import { Excerpt } from "./excerpt";
import { Bar, Explain, formatMicros } from "./explain";
import { InputError } from "./request";
import { documentKey, type Ranks, scoreShares } from "./response";
import { type SnippetLanguage, SNIPPETS } from "./snippets";

export interface Outcome {
  request: v1.SearchRequest;
  result: SearchResult<Payload>;
}

interface HitContext {
  spec: v1.CollectionSpec;
  /** The other side of a comparison. */
  other?: { name: string; ranks: Ranks };
  onOpen(key: string): void;
  onWords(words: string): void;
}

interface ResultsProps extends HitContext {
  title: string;
  load: Load<Outcome | undefined>;
  /** The settings. */
  children: ComponentChildren;
}

export function Results({ title, load, children, ...context }: ResultsProps) {
  const [view, setView] = useParam("view", "Hits");
  const { data, isLoading } = load;
  const summary = data && summaryOf(data.result);
  return (
    <Card
      flush
      title={title}
      description={<span role="status">{isLoading ? "Searching…" : summary}</span>}
      actions={
        data && (
          <Segmented label="View" value={view} onValue={setView} options={["Hits", "Explain", "Code"]} />
        )
      }
    >
      {children}
      <div class="search-result stack" aria-busy={isLoading}>
        <Warnings warnings={data?.result.coverage?.warnings} />
        {data?.result.suggestion && (
          <p>
            <Button small onClick={() => context.onWords(data.result.suggestion)}>
              Did you mean {data.result.suggestion}?
            </Button>
          </p>
        )}
        {!data && <NoResult {...load} />}
        {data && view === "Hits" && <Hits hits={data.result.hits} {...context} />}
        {data && view === "Explain" && <Explain result={data.result} />}
        {data && view === "Code" && <Code request={data.request} />}
      </div>
    </Card>
  );
}

function summaryOf({ hits, stages, plans }: Outcome["result"]): string {
  const micros = stages.reduce((sum, stage) => sum + (stage.depth === 0 ? Number(stage.micros) : 0), 0);
  const summary = `${plural(hits.length, "hit")} in ${formatMicros(micros)}`;
  return plans.some((plan) => plan.cached) ? `${summary}, cached` : summary;
}

function NoResult({ error, isLoading, reload }: Load<unknown>) {
  if (error instanceof InputError || isFilterError(error)) {
    return (
      <EmptyState icon={SearchX} title="The search is not valid">
        Correct the marked input.
      </EmptyState>
    );
  }
  if (error) {
    return <ErrorNotice error={error} onRetry={reload} />;
  }
  return isLoading ? (
    <Loading />
  ) : (
    <EmptyState icon={Search} title="Enter a query">
      Fill in one input above, or combine several.
    </EmptyState>
  );
}

function Hits({ hits, spec, other, onOpen }: HitContext & { hits: Hit<Payload>[] }) {
  const shares = scoreShares(hits.map((hit) => hit.score));
  const nameOf = (key: v1.Key) => documentKey(key, spec.annotations.part_delimiter);
  // Large payloads must not slow down typing in the form.
  const excerpts = useMemo(() => hits.map((hit) => <Excerpt hit={hit} spec={spec} />), [hits, spec]);
  if (hits.length === 0) {
    return (
      <EmptyState icon={SearchX} title="No record matches">
        Try another query or a wider filter.
      </EmptyState>
    );
  }
  return (
    <ol class="search-hits" aria-label="Hits">
      {hits.map(({ record: { key, payload }, score }, index) => (
        <li key={String(key)}>
          <div class="search-hit-header">
            <span class="search-rank">{index + 1}</span>
            <button type="button" class="mono truncate" onClick={() => onOpen(String(key))}>
              {String(nameOf(key))}
            </button>
            {other && (
              <RankChange rank={index + 1} otherRank={other.ranks.get(nameOf(key))} otherName={other.name} />
            )}
            <span class="search-score" title={`Score ${score}`}>
              <span class="sr-only">Score </span>
              {score.toPrecision(4)}
              <Bar share={shares[index]!} />
            </span>
          </div>
          {isPicture(payload.preview) && <Picture url={payload.preview} size={160} />}
          {excerpts[index]}
        </li>
      ))}
    </ol>
  );
}

function RankChange({ rank, otherRank, otherName }: { rank: number; otherRank?: number; otherName: string }) {
  if (otherRank === undefined) {
    return <Badge tone="warning">Not in {otherName}</Badge>;
  }
  if (otherRank === rank) {
    return <Badge>Same rank</Badge>;
  }
  return (
    <Badge tone="info">
      {rank < otherRank ? <ArrowUp /> : <ArrowDown />}Rank {otherRank} in {otherName}
    </Badge>
  );
}

function Code({ request }: { request: v1.SearchRequest }) {
  const [language, setLanguage] = useState<SnippetLanguage>("curl");
  const requiresKey = useCaller().has_authentication;
  return (
    <>
      <div class="row">
        <Segmented label="Language" value={language} onValue={setLanguage} options={Object.keys(SNIPPETS)} />
      </div>
      <CodeBlock label="Request" text={SNIPPETS[language](request, { url: serverUrl, requiresKey })} />
      {requiresKey && (
        <p class="small muted">
          The code does not contain your key. It reads the environment variable <code>FLOTILLA_API_KEY</code>.
        </p>
      )}
    </>
  );
}
