import type { v1 } from "flotilla-db";
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";

import { setParams } from "../../../app";
import { Checkbox, type Column, Table, truncate } from "../../../ui";
import { ValuePreview } from "../value-view";
import { isNumber, own, valueAt } from "../values";
import type { RecordRow } from "./use-scan";

interface RecordTableProps {
  spec: v1.CollectionSpec;
  records: RecordRow[];
  paths: string[];
  request: { order_by: string; descending: boolean };
  checked: v1.Key[];
  /** Absent if the caller cannot delete records. */
  onCheck?(keys: v1.Key[]): void;
  empty: ComponentChildren;
}

function openRecord({ key }: RecordRow) {
  setParams({ record: String(key) });
}

/** `sortId` is empty, like the `order_by` of a scan by key. */
const KEY_COLUMN: Column<RecordRow> = {
  header: "Key",
  sortId: "",
  cell: (record) => (
    <button
      type="button"
      class="records-key mono"
      aria-label={`Open record ${record.key}`}
      onClick={() => openRecord(record)}
    >
      {truncate(String(record.key), 40)}
    </button>
  ),
};

export function RecordTable({ spec, records, paths, request, checked, onCheck, empty }: RecordTableProps) {
  const frame = useRef<HTMLDivElement>(null);
  useLayoutEffect(
    () => void frame.current!.querySelector(".table-scroll")?.scrollTo({ top: 0 }),
    [records[0]?.key],
  );
  const columns = paths.map((path): Column<RecordRow> => ({
    header: truncate(path, 40),
    sortId: own(spec.fields, path) === "geo" ? undefined : path,
    numeric: records.some(({ payload }) => isNumber(valueAt(payload, path))),
    cell: ({ payload }) => <ValuePreview value={valueAt(payload, path)} />,
  }));
  columns.unshift(KEY_COLUMN);
  if (onCheck) {
    columns.unshift({
      header: (
        <Checkbox
          hideLabel
          label="Select this page"
          checked={checked.length === records.length}
          onValue={(isOn) => onCheck(isOn ? records.map(({ key }) => key) : [])}
        />
      ),
      cell: ({ key }) => (
        <Checkbox
          hideLabel
          label={`Select record ${key}`}
          checked={checked.includes(key)}
          onValue={(isOn) => onCheck(isOn ? [...checked, key] : checked.filter((other) => other !== key))}
        />
      ),
    });
  }
  return (
    <div ref={frame}>
      <Table
        label="Records"
        rows={records}
        rowKey={({ key }) => String(key)}
        columns={columns}
        sort={{ id: request.order_by, descending: request.descending }}
        onSort={({ id, descending }) => setParams({ sort: id, order: descending ? "desc" : undefined })}
        onRowClick={openRecord}
        isSelected={({ key }) => checked.includes(key)}
        empty={empty}
      />
    </div>
  );
}
