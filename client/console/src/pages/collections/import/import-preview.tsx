// The server's preview of a file, with the choice of the collection, the key and the types.

import type { v1 } from "flotilla-db";
import { useState } from "preact/hooks";

import { useLoad } from "../../../app";
import {
  Button,
  Card,
  Checkbox,
  ErrorNotice,
  Notice,
  plural,
  Select,
  TableCard,
  truncate,
  Warnings,
} from "../../../ui";
import { DISTANCES, FIELD_TYPES } from "../create-dialog";
import { quoteField } from "../filter/text";
import { type Options, runCommand } from "../table-command";
import { useDestination } from "./destination";
import { type ImportTask, type Reject, RejectList } from "./import-progress";

const MODES = [
  { value: "insert", label: "Keep the stored record" },
  { value: "merge", label: "Change only the fields of the file" },
  { value: "upsert", label: "Replace the record" },
];
/** A shorter list of numbers is more probably a field than a vector. */
const VECTOR_DIMS_MIN = 8;
const SENTENCE_WORDS_MIN = 4;
/** A model can need hours for more rows, so the user must choose it. */
const EMBEDDED_ROWS_MAX = 10_000;

interface Column {
  path: string;
  /** Null without a declaration. */
  type: string | null;
  examples: string[];
  /** Above 0 for a list of numbers. */
  dims: number;
}

export interface Preview {
  columns: Column[];
  records: number;
  rejected: number;
  rejects: Reject[];
  has_keys: boolean;
  has_schema: boolean;
  vectors: string[];
  without_vector: number;
  notes: string[];
}

/** Checks the whole file, and writes nothing. */
export async function readPreview(file: File, options: Options, signal: AbortSignal): Promise<Preview> {
  const { live, output } = await runCommand("import", { ...options, "dry-run": true }, { file, signal });
  const lines = (await live.text())
    .split("\n")
    .filter((line) => line.startsWith(`${file.name}: `) || line.includes(" is text"));
  return { ...JSON.parse(output), notes: lines.map((line) => line.replace(`${file.name}: `, "")) };
}

function hasSentences({ type, examples }: Column): boolean {
  return (
    type === "text" ||
    (type === "keyword" && examples.some((text) => text.split(" ").length >= SENTENCE_WORDS_MIN))
  );
}

interface ImportPreviewProps {
  file: File;
  /** How to read the file. */
  reading: Options;
  /** The preview without any choice. */
  first: Preview;
  /** True during the import, which changes the collection. */
  isPaused: boolean;
  onStart(task: ImportTask): void;
}

export function ImportPreview({ file, reading, first, isPaused, onStart }: ImportPreviewProps) {
  const longList = first.columns.find(({ dims }) => dims >= VECTOR_DIMS_MIN);
  const { name, existing, model, isChecked, target, controls } = useDestination(
    file.name.replace(/\.\w+(\.gz|\.zst)?$/i, ""),
    first.records <= EMBEDDED_ROWS_MAX &&
      first.columns.some(hasSentences) &&
      !longList &&
      !first.vectors.length &&
      !first.has_schema,
  );
  const paths = first.columns.map(({ path }) => path);
  const [key, setKey] = useState(paths.find((path) => /^(_?id|_?key|uuid)$/i.test(path)) ?? "");
  const [mode, setMode] = useState("insert");
  const [distance, setDistance] = useState<v1.Distance>("cosine");
  const [types, setTypes] = useState(new Map<string, string>());
  const [meanings, setMeanings] = useState(new Map<string, boolean>());

  const vectorFor = (column: Column) =>
    Object.entries(existing?.vectors ?? {})
      .filter(
        ([, { dims, embedding }]) => dims === column.dims && !embedding && !existing!.fields[column.path],
      )
      .map(([vector]) => vector)
      .sort((a, b) => Number(b === column.path) - Number(a === column.path))[0];
  const canBeVector = (column: Column) =>
    !first.has_keys && column.dims > 0 && (!existing || vectorFor(column));
  const vector = first.columns.find(
    (column) =>
      canBeVector(column) &&
      (types.get(column.path) ?? (existing || column === longList ? "vector" : "")) === "vector",
  );
  const isText = (column: Column) => /^(text|keyword)/.test(types.get(column.path) ?? column.type ?? "");
  const isEmbedded = (column: Column) =>
    isText(column) && (meanings.get(column.path) ?? hasSentences(column));
  const chosen = [...types].filter(([, type]) => FIELD_TYPES.includes(type as v1.FieldType));
  const isDesigned = !existing && !first.has_schema;
  const options: Options = {
    ...reading,
    collection: name,
    create: !existing,
    key: first.has_keys ? "" : key,
    mode: existing ? mode : "upsert",
    "skip-field": paths.filter((path) => types.get(path) === "skip"),
    "vector-field": vector?.path,
    "vector-name": existing && vector && vectorFor(vector),
    ...(isDesigned && {
      field: chosen.map(([path, type]) => `${path}:${type}`),
      distance: (vector || first.vectors.length > 0) && distance,
      model,
      embed:
        model &&
        first.columns
          .filter(isEmbedded)
          .map(({ path }) => quoteField(path))
          .join(","),
    }),
  };
  const lacksText = isDesigned && model && !options.embed;
  const check = useLoad((signal) => readPreview(file, options, signal), [file, JSON.stringify(options)], {
    enabled: isChecked && !lacksText && !isPaused,
    isFixed: true,
  });
  const preview = check.data ?? first;
  const checked = (column: Column) => preview.columns.find(({ path }) => path === column.path) ?? column;
  const typeOf = (column: Column) =>
    column === vector ? "vector" : (types.get(column.path) ?? checked(column).type ?? "any");

  function typeOptions(column: Column): string[] {
    const declared = isDesigned
      ? [column.type ?? "any", ...FIELD_TYPES]
      : [existing?.fields[column.path] ?? "any"];
    return [...new Set([...declared, ...(canBeVector(column) ? ["vector"] : []), typeOf(column), "skip"])];
  }

  const meaningColumn = {
    header: "Meaning",
    cell: (column: Column) =>
      isText(column) && (
        <Checkbox
          hideLabel
          label={`Search ${column.path} by meaning`}
          checked={isEmbedded(column)}
          onValue={(isOn) => setMeanings(new Map(meanings).set(column.path, isOn))}
        />
      ),
  };
  const skipping = preview.rejected > 0 && { rejects: "-", "rejects-max": String(preview.rejected + 1_000) };
  return (
    <>
      <Card title="Destination">
        <div class="import-fields">
          {controls}
          {!first.has_keys && (
            <Select
              label="Key"
              options={[
                { value: "", label: "Generate keys" },
                ...paths.map((path) => ({ value: path, label: truncate(path, 60) })),
              ]}
              value={key}
              onValue={setKey}
            />
          )}
          {existing && <Select label="If a key exists" options={MODES} value={mode} onValue={setMode} />}
          {options.distance && (
            <Select label="Vector distance" options={DISTANCES} value={distance} onValue={setDistance} />
          )}
        </div>
      </Card>
      <ErrorNotice error={target.error} onRetry={target.reload} />
      {first.has_schema && !existing && (
        <Notice>The new collection gets the schema of the exported one.</Notice>
      )}
      {existing && mode !== "merge" && preview.without_vector > 0 && (
        <Notice tone="warning">{plural(preview.without_vector, "row")} without a vector.</Notice>
      )}
      <Warnings warnings={preview.notes} />
      <TableCard
        label="Columns"
        description={`Types detected in all ${plural(preview.records + preview.rejected, "row")}.`}
        rows={first.columns}
        rowKey={({ path }) => path}
        pageSize={25}
        empty="The records have no fields."
        columns={[
          { header: "Field", cell: ({ path }) => <span class="mono">{truncate(path, 40)}</span> },
          {
            header: "Type",
            cell: (column) => (
              <Select
                class="import-type"
                aria-label={`Type of ${column.path}`}
                options={typeOptions(column)}
                value={typeOf(column)}
                onValue={(type) => setTypes(new Map(types).set(column.path, type))}
              />
            ),
          },
          ...(isDesigned && model ? [meaningColumn] : []),
          {
            header: "Examples",
            cell: (column) => (
              <span class="muted">
                {checked(column)
                  .examples.map((text) => truncate(text, 36))
                  .join(" · ")}
              </span>
            ),
          },
        ]}
      />
      <RejectList
        rejects={preview.rejects}
        count={preview.rejected}
        description="The import skips these rows."
      />
      {lacksText && <Notice tone="warning">Select a field in the column Meaning, or choose no model.</Notice>}
      <ErrorNotice error={check.error} onRetry={check.reload} />
      <div class="row">
        <Button
          variant="primary"
          disabled={!check.data?.records}
          busy={check.isLoading}
          onClick={() => onStart({ file, collection: name, options: { ...options, ...skipping } })}
        >
          {existing ? "Import records" : "Create collection and import"}
        </Button>
      </div>
    </>
  );
}
