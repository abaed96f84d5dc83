// The import of files: their choice, the preview, and the progress.

import "./import.css";

import { FileUp } from "lucide-preact";
import { useState } from "preact/hooks";

import { href, useAction, useLoad } from "../../../app";
import {
  binder,
  Button,
  Card,
  classes,
  EmptyState,
  ErrorNotice,
  formatBytes,
  Loaded,
  Notice,
  PageHeader,
  plural,
  Select,
  toast,
} from "../../../ui";
import { DocumentImport } from "./document-import";
import { listFiles, useFileDrop } from "./files";
import { ImportPreview } from "./import-preview";
import { ImportProgress, type ImportTask } from "./import-progress";
import { readSample } from "./plan";
import { describeAmbiguousNumber, detectDialect, type Dialect } from "./rows";

const TABLE_FILE = /\.(csv|tsv|jsonl?|ndjson)$/i;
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
  const [files, setFiles] = useState<File[]>([]);
  const [isTable, setTable] = useState(false);
  const drop = useAction(async (transfer: DataTransfer) => choose(await listFiles(transfer)));
  const isDragging = useFileDrop((transfer) =>
    files.length > 0 || drop.isRunning ? toast("Close the current import first.") : drop.run(transfer),
  );

  function choose(chosen: File[]) {
    drop.reset();
    if (chosen.length > 1 && chosen.every(({ name }) => TABLE_FILE.test(name))) {
      return toast("Import one table at a time.");
    }
    setFiles(chosen);
    setTable(chosen.length === 1 && TABLE_FILE.test(chosen[0]!.name));
  }

  return (
    <>
      <PageHeader title="Import" crumbs={[{ label: "Collections", href: href("/collections") }]} />
      <ErrorNotice error={drop.error} />
      {isTable && <TableImport file={files[0]!} onReset={() => choose([])} />}
      {!isTable && files.length > 0 && (
        <DocumentImport files={files} onReadAsTable={() => setTable(true)} onReset={() => choose([])} />
      )}
      {files.length === 0 && (
        <div class={classes("import-drop", isDragging && "is-dragging")}>
          <EmptyState
            icon={FileUp}
            title="Drop documents, a folder or a table here"
            actions={
              <label class="button button-primary">
                Choose files
                <input
                  type="file"
                  multiple
                  class="sr-only"
                  onChange={(event) => choose([...event.currentTarget.files!])}
                />
              </label>
            }
          >
            Documents can be PDF, office files, HTML, mail, scans, text or source code. A table is a CSV or
            JSON Lines file.
          </EmptyState>
        </div>
      )}
    </>
  );
}

function TableImport({ file, onReset }: { file: File; onReset(): void }) {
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
