import type { v1 } from "flotilla-db";

import { collectionHref } from "../../app";
import {
  Badge,
  Card,
  categoryColor,
  type Column,
  formatCompact,
  formatDuration,
  formatTime,
  plainNames,
  TableCard,
  TimeChart,
} from "../../ui";

export function Traffic({ samples }: { samples: v1.TrafficSample[] }) {
  const times = samples.map(({ time_ms }) => Number(time_ms) / 1000);
  const errors = samples.map(
    ({ reads, writes }) => Number(reads?.errors_per_second ?? 0) + Number(writes?.errors_per_second ?? 0),
  );

  function series(label: string, kind: "reads" | "writes", figure: keyof v1.RequestRate) {
    const values = samples
      .map((sample) => sample[kind]?.[figure])
      .map((value) => (typeof value === "number" ? value : null));
    return { label, values, color: categoryColor(kind === "reads" ? 0 : 1) };
  }

  return (
    <div class="overview-traffic">
      <Card title="Requests" description="Per second, all routers">
        <TimeChart
          label="Reads, writes and errors per second over time"
          times={times}
          format={formatCompact}
          series={[
            series("Reads", "reads", "per_second"),
            series("Writes", "writes", "per_second"),
            ...(errors.some(Boolean) ? [{ label: "Errors", values: errors, color: categoryColor(7) }] : []),
          ]}
        />
      </Card>
      {(["reads", "writes"] as const).map((kind) => (
        <Card
          title={kind === "reads" ? "Read latency" : "Write latency"}
          description={
            samples.some((sample) => sample[kind]?.per_second)
              ? "Measured at the routers"
              : `No recent ${kind}`
          }
        >
          <TimeChart
            label={`Latency of ${kind} over time`}
            times={times}
            format={formatDuration}
            series={[
              series("Median", kind, "p50_ms"),
              { ...series("99th percentile", kind, "p99_ms"), color: categoryColor(9) },
            ]}
          />
        </Card>
      ))}
    </div>
  );
}

const SLOW_QUERY_COLUMNS: Column<v1.SlowQuery>[] = [
  {
    header: "Collection",
    cell: ({ collection }) => collection && <a href={collectionHref(collection)}>{plainNames(collection)}</a>,
  },
  {
    header: "Operation",
    cell: ({ operation, code }) => (
      <>
        {operation} {code !== "Ok" && <Badge tone="danger">{code}</Badge>}
      </>
    ),
  },
  { header: "Duration", numeric: true, cell: (query) => formatDuration(query.duration_ms) },
  { header: "Caller", wide: true, cell: ({ caller }) => caller || "–" },
  { header: "Stage", wide: true, cell: ({ stage }) => stage || "–" },
  { header: "Filter", cell: ({ filter }) => (filter ? <div class="overview-text mono">{filter}</div> : "–") },
  { header: "Plan", cell: ({ plan }) => plan || "–" },
  { header: "Time", numeric: true, cell: (query) => formatTime(query.time_ms) },
];

export function SlowQueries({ summary }: { summary: v1.SummaryResponse }) {
  const thresholdMs = summary.slow_query_ms;
  const description = thresholdMs
    ? `The latest queries that needed ${formatDuration(thresholdMs)} or more`
    : "This router records none, because log.slow_ms is 0";
  return (
    <TableCard
      label="Slow queries"
      description={description}
      rows={summary.slow_queries}
      columns={SLOW_QUERY_COLUMNS}
      pageSize={5}
      empty="No slow queries."
    />
  );
}
