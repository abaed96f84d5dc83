// Exports the matching records. The download starts after the last page, so a file is never incomplete.

import type { v1 } from "flotilla-db";
import { useEffect, useMemo, useState } from "preact/hooks";

import { useAction, useUnsavedGuard } from "../../../app";
import { ActionDialog, Checkbox, formatBytes, plural, Progress, Segmented, toast } from "../../../ui";
import { download } from "../download";
import { literal, quoteField } from "../filter/text";
import { RESPONSE_BYTES_MAX, runCommand } from "../table-command";

const FORMATS = [
  { value: "jsonl", label: "JSON Lines" },
  { value: "csv", label: "CSV" },
  { value: "parquet", label: "Parquet" },
];

/** The filter of the table consists of the typed text and of selected keys. */
function filterText(filter: v1.Filter = ""): string {
  if (typeof filter === "string") {
    return filter.trim();
  }
  const { all, any, keys } = filter as { all?: v1.Filter[]; any?: v1.Filter[]; keys?: { keys: v1.Key[] } };
  const parts = (all ?? any)?.map((part) => `(${filterText(part)})`).join(all ? " and " : " or ");
  return parts || `key in (${keys?.keys.map(literal).join(", ") ?? ""})`;
}

interface ExportDialogProps {
  spec: v1.CollectionSpec;
  request: v1.ScanRequest;
  /** The columns of the table. */
  paths: string[];
  count?: number;
  onClose(): void;
}

export function ExportDialog({ spec, request, paths, count, onClose }: ExportDialogProps) {
  const [format, setFormat] = useState("jsonl");
  const [hasVectors, setHasVectors] = useState(true);
  const [escapesFormulas, setEscapesFormulas] = useState(true);
  const [hasAllFields, setHasAllFields] = useState(true);
  const [bytes, setBytes] = useState(0);
  const controller = useMemo(() => new AbortController(), []);
  useEffect(() => () => controller.abort(), []);
  const isCsv = format === "csv";

  const run = useAction(
    async () => {
      const options = {
        collection: spec.name,
        format,
        filter: filterText(request.filter),
        [hasVectors ? "with-vectors" : "without-vectors"]: true,
        "keep-formulas": !escapesFormulas,
        fields: isCsv && !hasAllFields && paths.map(quoteField).join(","),
        "key-column": isCsv && ("key" in spec.fields || paths.includes("key")) && "_key",
      };
      setBytes(0);
      const onPart = ({ length }: Uint8Array) => setBytes((sum) => sum + length);
      const { live, output } = await runCommand("export", options, { signal: controller.signal, onPart });
      download(`${spec.name}.${format}`, [live]);
      toast(`Exported ${formatBytes(live.size)}. ${output}`.trim());
      onClose();
    },
    { isRead: true },
  );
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
          <Progress label="Export" />
          <p>{formatBytes(bytes)}</p>
        </div>
      ) : (
        <div class="stack-tight">
          <Segmented label="Format" options={FORMATS} value={format} onValue={setFormat} />
          <p>{isCsv ? "One column for each field" : "Whole records with the schema"}, sorted by key.</p>
          {isCsv && (
            <>
              <Checkbox
                label={`All fields, not only the ${plural(paths.length, "column")} of the table`}
                checked={hasAllFields}
                onValue={setHasAllFields}
              />
              <Checkbox
                label="Put ' before text that a spreadsheet reads as a formula"
                checked={escapesFormulas}
                onValue={setEscapesFormulas}
              />
            </>
          )}
          {Object.keys(spec.vectors).length > 0 && (
            <Checkbox label="Include vectors" checked={hasVectors} onValue={setHasVectors} />
          )}
        </div>
      )}
      <p class="muted small">
        For more than {formatBytes(RESPONSE_BYTES_MAX)}, run <code>flotilla export</code>.
      </p>
    </ActionDialog>
  );
}
