// The import of a file: its choice, the preview, and the progress.

import "./import.css";

import { FileUp } from "lucide-preact";
import { useLayoutEffect, useState } from "preact/hooks";

import { href, useLoad } from "../../../app";
import {
  binder,
  Button,
  Card,
  classes,
  EmptyState,
  formatBytes,
  Loaded,
  Notice,
  PageHeader,
  plural,
  Select,
  toast,
} from "../../../ui";
import { ImportPreview } from "./import-preview";
import { ImportProgress, type ImportTask } from "./import-progress";
import { readSample } from "./plan";
import { describeAmbiguousNumber, detectDialect, type Dialect } from "./rows";

const ENCODINGS = ["utf-8", "utf-16le", "windows-1252"];
const COMMA = { value: ",", label: "Comma" };
const DELIMITERS = [
  COMMA,
  { value: ";", label: "Semicolon" },
  { value: "\t", label: "Tab" },
  { value: "|", label: "Vertical bar" },
];
const DECIMAL_MARKS = [{ value: ".", label: "Point" }, COMMA];

export function ImportPage() {
  const [file, setFile] = useState<File>();
  const isDragging = useFileDrop((files) => {
    if (file || files.length > 1) {
      toast("Import one file at a time.");
    } else {
      setFile(files[0]);
    }
  });
  return (
    <>
      <PageHeader title="Import" crumbs={[{ label: "Collections", href: href("/collections") }]} />
      {file ? (
        <FileImport file={file} onReset={() => setFile(undefined)} />
      ) : (
        <div class={classes("import-drop", isDragging && "is-dragging")}>
          <EmptyState
            icon={FileUp}
            title="Drop a CSV or JSON Lines file here"
            actions={
              <label class="button button-primary">
                Choose a file
                <input
                  type="file"
                  class="sr-only"
                  onChange={(event) => setFile(event.currentTarget.files?.[0])}
                />
              </label>
            }
          >
            You can check the columns and their types before the import starts.
          </EmptyState>
        </div>
      )}
    </>
  );
}

/** Accepts files in the whole window, because the browser opens a file that misses its target. */
function useFileDrop(onDrop: (files: FileList) => void): boolean {
  const [isDragging, setDragging] = useState(false);
  useLayoutEffect(() => {
    const controller = new AbortController();
    for (const type of ["dragover", "dragleave", "drop"] as const) {
      addEventListener(type, onDrag, { signal: controller.signal });
    }
    return () => controller.abort();
  });

  function onDrag(event: DragEvent) {
    if (event.dataTransfer?.types.includes("Files")) {
      event.preventDefault();
      setDragging(event.type === "dragover");
      if (event.type === "drop") {
        onDrop(event.dataTransfer.files);
      }
    }
  }

  return isDragging;
}

function FileImport({ file, onReset }: { file: File; onReset(): void }) {
  const detected = useLoad(() => detectDialect(file), [file]);
  const [chosen, setChosen] = useState<Dialect>();
  const [task, setTask] = useState<ImportTask>();
  const dialect = chosen ?? detected.data;
  const sample = useLoad(() => readSample(file, dialect!), [dialect], { enabled: Boolean(dialect) });
  const rows =
    sample.data && `${sample.data.isComplete ? "" : "more than "}${plural(sample.data.rows.length, "row")}`;
  const ambiguity = sample.data && describeAmbiguousNumber(sample.data.rows, sample.data.dialect);
  const description = [
    dialect && (dialect.format === "csv" ? "CSV" : "JSON Lines"),
    formatBytes(file.size),
    rows,
  ];
  return (
    <>
      {task && <ImportProgress task={task} onBack={() => setTask(undefined)} onReset={onReset} />}
      {/* The preview keeps its settings for a second attempt. */}
      <div class="stack import-settings" hidden={Boolean(task)}>
        <Card
          title={file.name}
          description={description.filter(Boolean).join(" · ")}
          actions={
            <Button small onClick={onReset}>
              Choose another file
            </Button>
          }
        >
          <Loaded load={detected}>{() => <DialectFields dialect={dialect!} onChange={setChosen} />}</Loaded>
        </Card>
        {ambiguity && (
          <Notice tone="warning" title="Check the decimal mark.">
            {ambiguity}
          </Notice>
        )}
        <Loaded load={sample}>
          {(data) => <ImportPreview file={file} sample={data} onStart={setTask} />}
        </Loaded>
      </div>
    </>
  );
}

function DialectFields({ dialect, onChange }: { dialect: Dialect; onChange(dialect: Dialect): void }) {
  const bind = binder(dialect, onChange);
  return (
    <div class="import-fields">
      <Select label="Encoding" options={ENCODINGS} {...bind("encoding")} />
      {dialect.format === "csv" && (
        <>
          <Select label="Delimiter" options={DELIMITERS} {...bind("delimiter")} />
          <Select label="Decimal mark" options={DECIMAL_MARKS} {...bind("decimalMark")} />
        </>
      )}
    </div>
  );
}
