// Exports the matching records. The download starts after the last page, so a file is never incomplete.

import { parseExactJson, stringifyJson, type v1 } from "flotilla-db";
import Papa from "papaparse";
import { useEffect, useMemo, useState } from "preact/hooks";

import { client, useAction, useUnsavedGuard } from "../../../app";
import { ActionDialog, Checkbox, formatBytes, plural, Progress, Segmented, toast } from "../../../ui";
import { download } from "../download";
import { escapeFormula, hasFormulaAfterDelimiter, isEscapedFormula } from "../formulas";
import { valueAt } from "../values";
import { SLOW_TIMEOUT_MS } from "./slow-reads";

const PAGE_SIZE = 1_000;
/** The browser buffers the whole file. */
const FILE_BYTES_MAX = 1e9;
const FORMATS = [
  { value: "jsonl", label: "JSON Lines" },
  { value: "csv", label: "CSV" },
];

function csvLine(values: unknown[], escapesFormulas: boolean, keyColumn: string): string {
  const cells = values.map((value = null) => {
    if (typeof value === "string") {
      return escapesFormulas ? escapeFormula(value) : value;
    }
    return value === null ? null : stringifyJson(value);
  });
  // Without the column `key`, an import restores only the escaped texts in quotes.
  const quotes = (cell: string) =>
    cell === "" || hasFormulaAfterDelimiter(cell) || (keyColumn !== "key" && isEscapedFormula(cell));
  return `${Papa.unparse([cells], { quotes })}\n`;
}

interface ExportDialogProps {
  spec: v1.CollectionSpec;
  request: v1.ScanRequest;
  /** The columns of a CSV file. */
  paths: string[];
  count?: number;
  onClose(): void;
}

export function ExportDialog({ spec, request, paths, count, onClose }: ExportDialogProps) {
  const [format, setFormat] = useState("jsonl");
  const [hasVectors, setHasVectors] = useState(true);
  const [escapesFormulas, setEscapesFormulas] = useState(true);
  const [progress, setProgress] = useState({ records: 0, bytes: 0 });
  const controller = useMemo(() => new AbortController(), []);
  useEffect(() => () => controller.abort(), []);
  const isCsv = format === "csv";

  const run = useAction(async () => {
    const content = isCsv ? { fields: paths } : { with_vectors: hasVectors };
    const options = { parse: parseExactJson, signal: controller.signal, timeoutMs: SLOW_TIMEOUT_MS };
    const keyColumn = paths.includes("key") ? "_key" : "key";
    const line = (values: unknown[]) => csvLine(values, escapesFormulas, keyColumn);
    const parts: BlobPart[] = isCsv ? [line([keyColumn, ...paths])] : [];
    let total = { records: 0, bytes: 0 };
    setProgress(total);
    for await (const page of client()
      .collection(spec.name)
      .pages({ ...request, ...content, ...options, limit: PAGE_SIZE })) {
      if (page.state_changed) {
        throw new Error("The server lost the state of the scan, so records could be missing. Export again.");
      }
      const lines = page.records.map((record) =>
        isCsv
          ? line([record.key, ...paths.map((path) => valueAt(record.payload, path))])
          : `${stringifyJson(record)}\n`,
      );
      const part = new Blob([lines.join("")]);
      parts.push(part);
      total = { records: total.records + lines.length, bytes: total.bytes + part.size };
      if (total.bytes > FILE_BYTES_MAX) {
        throw new Error(
          `The file exceeds ${formatBytes(FILE_BYTES_MAX)} after ${plural(total.records, "record")}. Narrow the filter, or run flotilla export.`,
        );
      }
      setProgress(total);
    }
    download(`${spec.name}.${format}`, parts);
    toast(`Exported ${plural(total.records, "record")}.`);
    onClose();
  });
  useUnsavedGuard(run.isRunning);

  return (
    <ActionDialog
      title={`Export ${count === undefined ? "records" : plural(count, "record")}`}
      onClose={onClose}
      verb="Download"
      action={run}
    >
      {run.isRunning ? (
        <div class="stack-tight">
          <Progress label="Export" value={count ? progress.records / count : undefined} />
          <p>
            {plural(progress.records, "record")} · {formatBytes(progress.bytes)}
          </p>
        </div>
      ) : (
        <div class="stack-tight">
          <Segmented label="Format" options={FORMATS} value={format} onValue={setFormat} />
          <p>
            {isCsv
              ? `Only the key and the ${plural(paths.length, "column")} of the table.`
              : "Whole records, one per line, with exact values."}
          </p>
          {isCsv && (
            <Checkbox
              label="Put ' before text that a spreadsheet reads as a formula"
              checked={escapesFormulas}
              onValue={setEscapesFormulas}
            />
          )}
          {!isCsv && Object.keys(spec.vectors).length > 0 && (
            <Checkbox label="Include vectors" checked={hasVectors} onValue={setHasVectors} />
          )}
        </div>
      )}
      <p class="muted small">
        For more than {formatBytes(FILE_BYTES_MAX)}, or for Parquet, run <code>flotilla export</code>.
      </p>
    </ActionDialog>
  );
}
