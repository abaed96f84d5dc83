// The choice of the table's columns, among the declared fields and those of the records seen so far.

import type { v1 } from "flotilla-db";
import { useMemo, useRef, useState } from "preact/hooks";

import { useParam } from "../../../app";
import { Button, Checkbox, Dialog, Input, plural } from "../../../ui";
import { quoteField, tokenize, unquoteField } from "../filter/text";
import { addPaths, type Fields, own } from "../values";

const COLUMNS_DEFAULT = 12;
/** The number of fields that a read can select. */
const COLUMNS_MAX = 64;
const CHOICES_MAX = 100;

interface Columns {
  paths: string[];
  shown: string[];
  /** Without an argument, returns to the default. */
  show(paths?: string[]): void;
}

export function useColumns(spec: v1.CollectionSpec, payloads: Fields[]): Columns {
  const [choice, setChoice] = useParam("columns");
  const seen = useRef<string[]>([]);
  const paths = useMemo(
    () => (seen.current = addPaths([...Object.keys(spec.fields), ...seen.current], payloads)),
    [spec, payloads],
  );
  const shown = useMemo(() => {
    if (choice) {
      return tokenize(choice)
        .filter(({ kind }) => kind === "word")
        .slice(0, COLUMNS_MAX)
        .map(({ text }) => unquoteField(text));
    }
    return paths.toSorted((a, b) => rank(spec, a) - rank(spec, b)).slice(0, COLUMNS_DEFAULT);
  }, [choice, paths]);
  return { paths, shown, show: (next) => setChoice(next ? next.map(quoteField).join(",") || "," : "") };
}

/** The columns of an imported file keep their order. Names follow, then short, long and undeclared fields. */
function rank({ fields, annotations }: v1.CollectionSpec, path: string): number {
  // The annotation is a list in JSON.
  const imported = annotations.columns ?? "";
  const positions = [path, path.split(".")[0]].map((name) => imported.indexOf(JSON.stringify(name)));
  const position = positions.find((found) => found >= 0);
  if (position !== undefined) {
    return position - imported.length;
  }
  if (/^(name|title)$/i.test(path)) {
    return 0;
  }
  const type = own(fields, path);
  return type ? 1 + Number(type.startsWith("text")) : 3;
}

export function ColumnsDialog({
  spec,
  columns,
  onClose,
}: {
  spec: v1.CollectionSpec;
  columns: Columns;
  onClose(): void;
}) {
  const { shown, show } = columns;
  const [query, setQuery] = useState("");
  // The order remains while the dialog is open.
  const paths = useMemo(() => [...new Set([...shown, ...columns.paths])], [columns.paths]);
  const matches = paths.filter((path) => path.toLowerCase().includes(query.toLowerCase()));
  const footer = (
    <>
      <Button onClick={() => show()}>Reset</Button>
      <Button onClick={() => show([...new Set([...shown, ...matches])].slice(0, COLUMNS_MAX))}>
        Select all
      </Button>
      <Button variant="primary" onClick={onClose}>
        Done
      </Button>
    </>
  );
  return (
    <Dialog title="Columns" onClose={onClose} footer={footer}>
      <Input
        label="Find a field"
        hint={`${shown.length} of ${plural(paths.length, "field")} selected; the limit is ${COLUMNS_MAX}.`}
        autofocus
        value={query}
        onValue={setQuery}
      />
      <div class="records-choices">
        {matches.slice(0, CHOICES_MAX).map((path) => (
          <Checkbox
            key={path}
            label={
              <>
                {path} <span class="muted small">{own(spec.fields, path)}</span>
              </>
            }
            checked={shown.includes(path)}
            disabled={shown.length === COLUMNS_MAX && !shown.includes(path)}
            onValue={(isOn) => show(isOn ? [...shown, path] : shown.filter((other) => other !== path))}
          />
        ))}
      </div>
      {matches.length > CHOICES_MAX && (
        <p class="muted small">Type a name to find {plural(matches.length - CHOICES_MAX, "more field")}.</p>
      )}
    </Dialog>
  );
}
