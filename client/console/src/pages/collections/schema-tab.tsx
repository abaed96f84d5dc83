// The schema of a collection, with its sizes, the progress of its indexes and the measured recall.

import type { v1 } from "flotilla-db";
import { Plus, Trash2 } from "lucide-preact";
import { useState } from "preact/hooks";

import { client, href, navigate, partitionHref, useRight } from "../../app";
import {
  actionsColumn,
  Badge,
  Button,
  Card,
  type Column,
  Facts,
  formatBytes,
  formatCount,
  formatDuration,
  formatPercent,
  Notice,
  plural,
  Progress,
  sentence,
  Stat,
  Stats,
  TableCard,
  toast,
} from "../../ui";
import { DeleteDialog } from "./delete-dialog";
import { EmbeddingsCard } from "./embeddings-card";
import { FieldDialog } from "./field-dialog";
import { own } from "./values";

type VectorRow = v1.VectorParams & { name: string; status?: v1.VectorStatus };

const VECTOR_COLUMNS: Column<VectorRow>[] = [
  { header: "Name", cell: ({ name }) => <span class="mono">{name}</span> },
  { header: "Measured recall", cell: ({ status }) => <MeasuredRecall status={status} /> },
  { header: "Target", cell: ({ status }) => status?.recall && formatPercent(Number(status.recall.target)) },
  { header: "Shape", cell: ({ kind, dims, datatype }) => (dims ? `${kind}, ${dims} × ${datatype}` : kind) },
  { header: "Distance", cell: ({ distance }) => distance },
  { header: "Index", cell: describeIndex },
  {
    header: "Index size",
    numeric: true,
    cell: ({ status }) =>
      Object.entries(status?.indexes ?? {})
        .map(([kind, size]) => `${formatBytes(size.disk_bytes)} (${kind})`)
        .join(", ") || "–",
  },
];

const PARTITION_COLUMNS: Column<v1.PartitionIndexing>[] = [
  {
    header: "Partition",
    cell: ({ partition }) => <a href={partitionHref(partition)}>Partition {String(partition)}</a>,
  },
  { header: "Records", numeric: true, cell: ({ records }) => formatCount(records) },
  { header: "Pending vectors", numeric: true, wide: true, cell: (row) => formatCount(row.waiting_vectors) },
  {
    header: "Indexed",
    cell: ({ partition, progress }) => (
      <div class="schema-progress">
        <Progress label={`Index of partition ${partition}`} value={Number(progress)} />
        {formatPercent(Number(progress))}
      </div>
    ),
  },
];

function describeIndex({ kind, index, hnsw, quantization, idf }: VectorRow): string {
  if (kind === "sparse") {
    return idf ? "inverted, with IDF" : "inverted";
  }
  return hnsw ? `${index}, m ${hnsw.m}, quantization ${quantization}` : index;
}

function MeasuredRecall({ status }: { status?: v1.VectorStatus }) {
  if (status?.recall?.measured === undefined) {
    return <span class="muted">{status ? "No samples yet" : "Exact search"}</span>;
  }
  const lowCount = Object.keys(status.below_target).length;
  return (
    <>
      <Badge tone={lowCount > 0 ? "warning" : "success"}>
        {formatPercent(Number(status.recall.measured))}
      </Badge>{" "}
      <span class="muted small">
        {plural(status.recall.samples, "sample")}
        {lowCount > 0 && `, below the target in ${plural(lowCount, "partition")}`}
      </span>
    </>
  );
}

function fieldOptions(spec: v1.CollectionSpec, path: string): string {
  const options = [
    own(spec.languages, path),
    own(spec.analyzers, path)?.code && "code",
    own(spec.text_settings, path)?.synonyms && "synonyms",
    spec.lenient_fields.includes(path) && "lenient",
  ];
  return options.filter(Boolean).join(", ");
}

function indexHint(status: v1.CollectionStatus): string {
  if (status.index_eta_ms) {
    return `about ${formatDuration(status.index_eta_ms)} left`;
  }
  if (status.stale_records) {
    return `${plural(status.stale_records, "record")} without the newest field index`;
  }
  return status.unindexed_vectors
    ? `${plural(status.unindexed_vectors, "vector")} searched by scanning`
    : "no pending vectors";
}

export function SchemaTab({
  collection,
  status,
}: {
  collection: v1.Collection;
  status: v1.CollectionStatus;
}) {
  const spec = collection.spec!;
  const [isDeleting, setDeleting] = useState(false);
  // The path of the field in the dialog. It is empty for a new field.
  const [field, setField] = useState<string>();
  const isAdmin = useRight("admin");
  const missing = status.coverage?.missing ?? [];
  const vectors = Object.entries(spec.vectors).map(([name, params]) => ({
    ...params,
    name,
    status: own(status.vectors, name),
  }));

  function renderChange(path: string) {
    return (
      <Button small variant="ghost" aria-label={`Change type of ${path}`} onClick={() => setField(path)}>
        Change type
      </Button>
    );
  }

  async function deleteCollection() {
    await client().deleteCollection(spec.name);
    toast(`Deleted ${spec.name}.`);
    navigate(href("/collections"));
  }

  return (
    <>
      {missing[0] && (
        <Notice tone="warning" title={`These figures lack ${plural(missing.length, "partition")}.`}>
          {sentence(missing[0].reason)}
        </Notice>
      )}
      <Stats>
        <Stat
          label="Records"
          value={formatCount(status.records)}
          hint={`in ${plural(status.segments, "segment")}`}
        />
        <Stat label="Size" value={formatBytes(status.stored_bytes)} hint="in files and in memory" />
        <Stat label="Segment files" value={formatBytes(status.disk_bytes)} hint="for one replica" />
        <Stat label="Indexed" value={formatPercent(Number(status.index_progress))} hint={indexHint(status)} />
      </Stats>
      {vectors.length > 0 && (
        <TableCard
          label="Vectors"
          description="Recall is the share of the nearest records that a search returns. The server measures it on a sample of your searches."
          rows={vectors}
          columns={VECTOR_COLUMNS}
        />
      )}
      <EmbeddingsCard spec={spec} status={status} />
      <div class="columns schema-columns">
        <TableCard
          label="Indexed fields"
          actions={
            isAdmin && (
              <Button small icon={Plus} onClick={() => setField("")}>
                Add field
              </Button>
            )
          }
          rows={Object.keys(spec.fields)}
          empty="The collection declares no fields, so filters read the payloads."
          columns={[
            { header: "Field", cell: (path) => <span class="mono">{path}</span> },
            {
              header: "Type",
              cell: (path) => (
                <>
                  <Badge>{spec.fields[path]}</Badge>{" "}
                  <span class="muted small">{fieldOptions(spec, path)}</span>
                </>
              ),
            },
            ...(isAdmin ? [actionsColumn(renderChange)] : []),
          ]}
        />
        <div class="stack">
          <TableCard
            label="Index progress"
            rows={status.indexing}
            rowKey={({ partition }) => partition}
            columns={PARTITION_COLUMNS}
            pageSize={10}
          />
          <Card
            title="Settings"
            actions={
              isAdmin && (
                <Button small icon={Trash2} onClick={() => setDeleting(true)}>
                  Delete collection
                </Button>
              )
            }
          >
            <Facts
              items={[
                [
                  "Partitions",
                  <a href={href("/ring", { collection: spec.name })}>
                    {plural(spec.partitions, "partition")}
                  </a>,
                ],
                [
                  "Replicas",
                  `${collection.replicas} per partition${status.replicas_unavailable ? `; ${status.replicas_unavailable} unavailable in total` : ""}`,
                ],
                ["Key assignment", `${spec.strategy.replace("_", " ")} ${spec.shard_delimiter}`],
                ["Undeclared fields", spec.strict ? "rejected" : "accepted"],
              ]}
            />
          </Card>
        </div>
      </div>
      {field !== undefined && (
        <FieldDialog spec={spec} existing={field} onClose={() => setField(undefined)} />
      )}
      {isDeleting && (
        <DeleteDialog
          title="Delete this collection?"
          confirmation={spec.name}
          onDelete={deleteCollection}
          onClose={() => setDeleting(false)}
        >
          This deletes <strong>{spec.name}</strong> with all its records and aliases.
        </DeleteDialog>
      )}
    </>
  );
}
