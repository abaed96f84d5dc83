// The import of files: their choice, the preview, and the progress.

import "./import.css";

import { FileUp } from "lucide-preact";
import { useState } from "preact/hooks";

import { href, useAction, useDebounced, useLoad, useParam } from "../../../app";
import {
  binder,
  Button,
  Card,
  classes,
  EmptyState,
  ErrorNotice,
  formatBytes,
  Input,
  Loaded,
  PageHeader,
  plural,
  Select,
  toast,
} from "../../../ui";
import type { Options } from "../table-command";
import { own } from "../values";
import { DocumentImport } from "./document-import";
import { listFiles, useFileDrop } from "./files";
import { ImportPreview, readPreview } from "./import-preview";
import { ImportProgress, type ImportTask } from "./import-progress";

const TABLE_FILE = /\.((csv|tsv|tab|jsonl?|ndjson)(\.gz|\.zst)?|parquet)$/i;
/** These can also be documents. */
const WORKBOOK = /\.(xlsx|xlsm|xlsb|xls|ods)$/i;
const DETECTED = { value: "", label: "Detected" };
const COMMA = { value: ",", label: "Comma" };
const DELIMITERS = [
  DETECTED,
  COMMA,
  { value: ";", label: "Semicolon" },
  { value: "tab", label: "Tab" },
  { value: "|", label: "Vertical bar" },
];
const DECIMAL_MARKS = [DETECTED, { value: ".", label: "Point" }, COMMA];
const DATE_ORDERS = [DETECTED, { value: "dmy", label: "Day first" }, { value: "mdy", label: "Month first" }];

export function ImportPage() {
  const [files, setFiles] = useState<File[]>([]);
  const [isTable, setTable] = useState(false);
  const drop = useAction(async (transfer: DataTransfer) => choose(await listFiles(transfer)), {
    isRead: true,
  });
  const [, setCollection] = useParam("collection");
  const isDragging = useFileDrop((transfer) =>
    files.length > 0 || drop.isRunning ? toast("Close the current import first.") : drop.run(transfer),
  );

  function choose(chosen: File[]) {
    drop.reset();
    if (chosen.length > 1 && chosen.every(({ name }) => TABLE_FILE.test(name))) {
      return toast("Import one table at a time.");
    }
    setFiles(chosen);
    setTable(chosen.length === 1 && [TABLE_FILE, WORKBOOK].some((type) => type.test(chosen[0]!.name)));
  }

  function reset() {
    choose([]);
    setCollection("");
  }

  return (
    <>
      <PageHeader title="Import" crumbs={[{ label: "Collections", href: href("/collections") }]} />
      <ErrorNotice error={drop.error} />
      {isTable && <TableImport file={files[0]!} onReadAsDocument={() => setTable(false)} onReset={reset} />}
      {!isTable && files.length > 0 && (
        <DocumentImport files={files} onReadAsTable={() => setTable(true)} onReset={reset} />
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
            Documents can be PDF, office files, HTML, mail, scans, text or source code. A table is CSV, a
            workbook, JSON or Parquet.
          </EmptyState>
        </div>
      )}
    </>
  );
}

/** Splits a text such as `--missing "k. A." --keep-total` into options. */
function parseOptions(text: string): Options {
  const options: Record<string, (string | true)[]> = {};
  for (const [, name, ...values] of text.matchAll(/--(\w[\w-]*)(?:[= ]+(?:"(.*?)"|'(.*?)'|(?!--)(\S+)))?/g)) {
    options[name!] = [...(own(options, name!) ?? []), values.find(Boolean) ?? true];
  }
  return options;
}

function TableImport({
  file,
  onReadAsDocument,
  onReset,
}: {
  file: File;
  onReadAsDocument(): void;
  onReset(): void;
}) {
  const [form, setForm] = useState({ delimiter: "", decimal: "", "date-order": "", more: "" });
  const [task, setTask] = useState<ImportTask>();
  const { more, ...selected } = form;
  const reading = { ...selected, ...parseOptions(useDebounced(more, 600)) };
  const first = useLoad(
    (signal) => readPreview(file, { ...reading, collection: "preview", create: true }, signal),
    [file, JSON.stringify(reading)],
    { isFixed: true, keepData: true },
  );
  const bind = binder(form, setForm);
  const hasCells = !/\.(jsonl?|ndjson|parquet)(\.gz|\.zst)?$/i.test(file.name);
  const rows = first.data && plural(first.data.records + first.data.rejected, "row");
  return (
    <>
      {task && <ImportProgress task={task} onBack={() => setTask(undefined)} onReset={onReset} />}
      {/* The preview keeps its settings for a second attempt. */}
      <div class="stack import-settings" hidden={Boolean(task)}>
        <Card
          title={file.name}
          description={[formatBytes(file.size), rows].filter(Boolean).join(" · ")}
          actions={
            <>
              {!TABLE_FILE.test(file.name) && (
                <Button small onClick={onReadAsDocument}>
                  Read as a document
                </Button>
              )}
              <Button small onClick={onReset}>
                Choose another file
              </Button>
            </>
          }
        >
          <div class="import-fields">
            {hasCells && (
              <>
                <Select label="Delimiter" options={DELIMITERS} {...bind("delimiter")} />
                <Select label="Decimal mark" options={DECIMAL_MARKS} {...bind("decimal")} />
                <Select label="Order in dates" options={DATE_ORDERS} {...bind("date-order")} />
              </>
            )}
            <Input
              label="Other options"
              hint="Those that a message names, such as --encoding latin1."
              {...bind("more")}
            />
          </div>
        </Card>
        {first.error ? (
          <ErrorNotice error={first.error} onRetry={first.reload} />
        ) : (
          <Loaded load={first}>
            {(data) => (
              <ImportPreview
                key={data.columns.map(({ path }) => path).join()}
                {...{ file, reading }}
                first={data}
                isPaused={Boolean(task)}
                onStart={setTask}
              />
            )}
          </Loaded>
        )}
      </div>
    </>
  );
}
