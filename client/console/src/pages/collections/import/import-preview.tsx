// The preview of the first rows, with the choice of the collection, the key and the types.

import { FlotillaError, type v1 } from "flotilla-db";
import { useMemo, useState } from "preact/hooks";

import { client, useAction, useCall, useDebounced, useLoad, useParam } from "../../../app";
import {
  Button,
  Card,
  Checkbox,
  ErrorNotice,
  Input,
  Notice,
  plural,
  Select,
  TableCard,
  truncate,
} from "../../../ui";
import { DISTANCES, FIELD_TYPES } from "../create-dialog";
import { derivedVectors } from "../schema";
import { previewText } from "../values";
import { type ImportTask, RejectList } from "./import-progress";
import { ImportJob, type Reject, rejectOf } from "./job";
import {
  type Column,
  defaultKeyPath,
  encodeRow,
  type ImportPlan,
  isFieldType,
  planColumns,
  plannedSchema,
  plannedVectors,
  type Sample,
} from "./plan";
import { convertCell } from "./types";

const MODES = [
  { value: "insert_only", label: "Keep the stored record" },
  { value: "upsert", label: "Replace the record" },
];

/** Returns null if the collection does not exist. */
async function findCollection(name: string, signal: AbortSignal): Promise<v1.CollectionSpec | null> {
  try {
    return (await client().collection(name).info({ signal })).collection!.spec!;
  } catch (error) {
    if (error instanceof FlotillaError && error.code === "not_found") {
      return null;
    }
    throw error;
  }
}

function sampleRejects(plan: ImportPlan): Reject[] {
  return plan.sample.rows.flatMap((row) => {
    try {
      encodeRow(row, plan);
      return [];
    } catch (error) {
      return rejectOf(row, error);
    }
  });
}

export function ImportPreview({
  file,
  sample,
  onStart,
}: {
  file: File;
  sample: Sample;
  onStart(task: ImportTask): void;
}) {
  const [initialName, rememberName] = useParam(
    "collection",
    file.name.replace(/\.\w+$/, "").replace(/[^\w-]+/g, "_"),
  );
  const [typedName, setTypedName] = useState(initialName);
  const name = useDebounced(typedName.trim(), 200);
  const target = useLoad((signal) => findCollection(name, signal), [name], { enabled: name !== "" });
  const similar = useCall("collections/list", { name_contains: name, limit: 20 }, { keepData: true });
  const existing = target.data ?? undefined;
  const [keyPath, setKeyPath] = useState(() => defaultKeyPath(sample));
  const [mode, setMode] = useState<v1.WriteMode>("insert_only");
  const [distance, setDistance] = useState<v1.Distance>("cosine");
  const [choices, setChoices] = useState(new Map<string, Partial<Column>>());
  const plan = useMemo(
    () => ({ sample, keyPath, columns: planColumns(sample, choices, existing) }),
    [sample, keyPath, choices, existing],
  );
  const rejects = useMemo(() => sampleRejects(plan), [plan]);
  const vectors = plannedVectors(plan);
  const derived = existing ? derivedVectors(existing) : [];
  const absentVectors = Object.keys(existing?.vectors ?? {}).filter(
    (vector) => !vectors.has(vector) && !derived.includes(vector),
  );
  const keyOptions = sample.columns
    .filter(({ path, shape }) => path && !shape)
    .map(({ path }) => ({ value: path, label: truncate(path, 60) }));
  const isChecked = target.data !== undefined && name === typedName.trim();

  const start = useAction(async () => {
    if (!existing) {
      // The collection can also exist after a failed call.
      await client().createCollection(name, plannedSchema(plan, distance)).finally(target.reload);
    }
    onStart({
      collection: name,
      mode: existing ? mode : "upsert",
      job: new ImportJob(file, plan, derived.length > 0),
    });
  });

  return (
    <>
      <Card title="Destination">
        <div class="import-fields">
          <Input
            label="Collection"
            hint={
              isChecked ? `${existing ? "An existing" : "A new"} collection.` : "A new or an existing name."
            }
            suggestions={similar.data?.collections.map(({ spec }) => spec!.name)}
            value={typedName}
            onValue={setTypedName}
            onBlur={() => rememberName(typedName)}
          />
          {!sample.hasWholeRecords && (
            <Select
              label="Key"
              hint={keyPath && !plan.columns.get(keyPath)?.isUnique && "Some rows repeat or lack this value."}
              options={[{ value: "", label: "Generate keys" }, ...keyOptions]}
              value={keyPath}
              onValue={setKeyPath}
            />
          )}
          {existing && <Select label="If a key exists" options={MODES} value={mode} onValue={setMode} />}
          {!existing && vectors.size > 0 && (
            <Select label="Vector distance" options={DISTANCES} value={distance} onValue={setDistance} />
          )}
        </div>
      </Card>
      <ErrorNotice error={target.error} onRetry={target.reload} />
      {sample.hasWholeRecords && (
        <Notice
          title={`The file contains whole records, with their keys and ${plural(vectors.size, "vector")}.`}
        >
          {!existing &&
            "The new collection gets the types below and default settings, not the schema of the original."}
        </Notice>
      )}
      {absentVectors.length > 0 && (
        <Notice tone="warning" title={`The file has no values for the vector ${absentVectors.join(", ")}.`}>
          {mode === "upsert"
            ? "Replaced records lose this vector."
            : "Searches by this vector will not find the new records."}
        </Notice>
      )}
      <ColumnTable
        plan={plan}
        existing={existing}
        onChoose={(path, choice) =>
          setChoices(new Map(choices).set(path, { ...choices.get(path), ...choice }))
        }
      />
      <RejectList
        rejects={rejects}
        description="The import skips these rows, and lists further invalid rows as it finds them."
      />
      <ErrorNotice error={start.error} />
      <div class="row">
        <Button variant="primary" disabled={!isChecked} busy={start.isRunning} onClick={start.run}>
          {existing ? "Import records" : "Create collection and import"}
        </Button>
      </div>
    </>
  );
}

function typeOptions(column: Column, existing?: v1.CollectionSpec): string[] {
  if (existing && column.isDeclared) {
    return [...new Set([column.type, existing.fields[column.path]!, "skip"])];
  }
  const canBeVector = existing ? column.vectorName : column.shape;
  return [...FIELD_TYPES, ...(canBeVector ? ["vector"] : []), "any", "skip"];
}

function describeExamples(column: Column, { dialect }: Sample): string {
  if (column.type === "vector") {
    return `Vector ${column.vectorName}: ${column.shape!.dims ? plural(column.shape!.dims, "dimension") : "sparse"}`;
  }
  const examples = column.examples.map((value) => {
    try {
      return (
        previewText(
          dialect.format === "csv" ? convertCell(value as string, column, dialect.decimalMark) : value,
          36,
        ) || "(missing)"
      );
    } catch {
      return "(invalid)";
    }
  });
  return examples.join(" · ");
}

interface ColumnTableProps {
  plan: ImportPlan;
  existing?: v1.CollectionSpec;
  onChoose(path: string, choice: Partial<Column>): void;
}

function ColumnTable({ plan, existing, onChoose }: ColumnTableProps) {
  const { isComplete, rows } = plan.sample;
  return (
    <TableCard
      label="Columns"
      description={`Types detected in ${isComplete ? "" : "the first "}${plural(rows.length, "row")}.`}
      rows={[...plan.columns.values()]}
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
              options={typeOptions(column, existing)}
              value={column.type}
              onValue={(type) => onChoose(column.path, { type })}
            />
          ),
        },
        {
          header: "Index",
          cell: ({ path, type, isDeclared }) =>
            isFieldType(type) && (
              <Checkbox
                hideLabel
                label={`Index ${path}`}
                disabled={Boolean(existing)}
                checked={isDeclared}
                onValue={(isOn) => onChoose(path, { isDeclared: isOn })}
              />
            ),
        },
        {
          header: "Examples",
          cell: (column) => <span class="muted">{describeExamples(column, plan.sample)}</span>,
        },
      ]}
    />
  );
}
