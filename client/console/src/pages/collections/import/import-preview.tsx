// The preview of the first rows, with the choice of the collection, the key and the types.

import type { v1 } from "flotilla-db";
import { useMemo, useState } from "preact/hooks";

import { useAction } from "../../../app";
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
} from "../../../ui";
import { DISTANCES, FIELD_TYPES } from "../create-dialog";
import { derivedVectors } from "../schema";
import { previewText } from "../values";
import { useDestination } from "./destination";
import { type ImportTask, RejectList } from "./import-progress";
import { ImportJob, type Reject, rejectOf } from "./job";
import {
  type Column,
  defaultKeyPath,
  encodeRow,
  type ImportPlan,
  isEmbedded,
  isFieldType,
  passageVectors,
  planColumns,
  plannedSchema,
  plannedVectors,
  type Sample,
  suitsModel,
} from "./plan";
import { convertCell, isTextType } from "./types";

const MODES = [
  { value: "insert_only", label: "Keep the stored record" },
  { value: "upsert", label: "Replace the record" },
];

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
  const { name, existing, model, isChecked, target, controls, create } = useDestination(
    file.name.replace(/\.\w+$/, ""),
    suitsModel(sample),
  );
  const [keyPath, setKeyPath] = useState(() => defaultKeyPath(sample));
  const [mode, setMode] = useState<v1.WriteMode>("insert_only");
  const [distance, setDistance] = useState<v1.Distance>("cosine");
  const [choices, setChoices] = useState(new Map<string, Partial<Column>>());
  const plan = useMemo(
    () => ({
      sample,
      keyPath,
      columns: planColumns(sample, choices, existing),
      omittedVectors: existing ? [] : passageVectors(sample),
    }),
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

  const start = useAction(async () => {
    if (!existing) {
      await create(plannedSchema(plan, distance, model));
    }
    onStart({
      collection: name,
      mode: existing ? mode : "upsert",
      job: new ImportJob(file, plan, derived.length > 0 || model !== ""),
    });
  });

  return (
    <>
      <Card title="Destination">
        <div class="import-fields">
          {controls}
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
      {plan.omittedVectors.length > 0 && (
        <Notice tone="warning" title={`The import omits the passages of ${plan.omittedVectors.join(", ")}.`}>
          The file does not name their model. Choose a model to embed the texts again, or a collection with
          the original embedding.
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
        hasModel={model !== ""}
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
  hasModel: boolean;
  onChoose(path: string, choice: Partial<Column>): void;
}

function ColumnTable({ plan, existing, hasModel, onChoose }: ColumnTableProps) {
  const { isComplete, rows } = plan.sample;
  const meaningColumn = {
    header: "Meaning",
    cell: (column: Column) =>
      isTextType(column.type) && (
        <Checkbox
          hideLabel
          label={`Search ${column.path} by meaning`}
          checked={isEmbedded(column)}
          onValue={(isOn) => onChoose(column.path, { isEmbedded: isOn })}
        />
      ),
  };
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
        ...(hasModel ? [meaningColumn] : []),
        {
          header: "Examples",
          cell: (column) => <span class="muted">{describeExamples(column, plan.sample)}</span>,
        },
      ]}
    />
  );
}
