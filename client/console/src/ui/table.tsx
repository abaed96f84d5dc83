import { ArrowDown, ArrowUp, ChevronLeft, ChevronRight, ChevronsUpDown } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

import { IconButton } from "./button";
import { classes } from "./classes";
import { formatCount } from "./format";
import { Card, type CardHeader } from "./layout";

export interface Column<T> {
  header: ComponentChildren;
  cell(row: T): ComponentChildren;
  numeric?: boolean;
  /** Makes the column sortable. */
  sortId?: string;
  /** Hidden on narrow screens. */
  wide?: boolean;
}

/** The last column of a table, with a button for each row. */
export function actionsColumn<T>(cell: Column<T>["cell"]): Column<T> {
  return { header: <span class="sr-only">Actions</span>, numeric: true, cell };
}

interface Sort {
  id: string;
  descending: boolean;
}

interface SortProps {
  /** Only marks the column: the caller sorts the rows. */
  sort?: Sort;
  onSort?(sort: Sort): void;
}

interface TableProps<T> extends SortProps {
  label: string;
  rows: readonly T[];
  /** Keeps the focus on the controls of a row that moves. Default: the position. */
  rowKey?(row: T): string | number | bigint;
  columns: readonly Column<T>[];
  /** A shortcut for the mouse. For the keyboard, a cell must contain a link or a button. */
  onRowClick?(row: T): void;
  isSelected?(row: T): boolean;
  pageSize?: number;
  empty?: ComponentChildren;
}

export function Table<T>(props: TableProps<T>) {
  const { label, rows, columns, onRowClick, pageSize = 100, empty = "No entries." } = props;
  const [offset, setOffset] = useState(0);
  if (rows.length === 0) {
    return <div class={classes(typeof empty === "string" && "table-empty")}>{empty}</div>;
  }
  const lastPage = Math.ceil(rows.length / pageSize) - 1;
  const start = Math.min(offset, lastPage * pageSize);
  const visible = rows.slice(start, start + pageSize);
  return (
    <div>
      <div class="table-scroll" tabIndex={0} role="group" aria-label={`${label}, scrollable`}>
        <table class="table" aria-label={label}>
          <thead>
            <tr>
              {columns.map((column) => (
                <HeaderCell key={column.sortId} column={column} sort={props.sort} onSort={props.onSort} />
              ))}
            </tr>
          </thead>
          <tbody>
            {visible.map((row, index) => (
              <tr
                key={props.rowKey?.(row) ?? start + index}
                class={classes(onRowClick && "is-clickable", props.isSelected?.(row) && "is-selected")}
                onClick={onRowClick && ((event) => isRowClick(event) && onRowClick(row))}
              >
                {columns.map((column) => (
                  <td key={column.sortId} class={cellClass(column)}>
                    {column.cell(row)}
                  </td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {lastPage > 0 && (
        <OffsetPager offset={start} size={pageSize} total={rows.length} onOffset={setOffset} />
      )}
    </div>
  );
}

/** A card with only a table. The label of the table is also the default title. */
export function TableCard<T>({ title, description, actions, ...table }: CardHeader & TableProps<T>) {
  return (
    <Card flush title={title ?? table.label} description={description} actions={actions}>
      <Table {...table} />
    </Card>
  );
}

export function OffsetPager(props: {
  offset: number;
  size: number;
  total: number;
  onOffset(offset: number): void;
}) {
  const { offset, size, total, onOffset } = props;
  const end = Math.min(offset + size, total);
  return (
    <Pager
      onPrevious={offset > 0 ? () => onOffset(Math.max(offset - size, 0)) : undefined}
      onNext={end < total ? () => onOffset(end) : undefined}
    >
      {offset < total && `${formatCount(offset + 1)}–${formatCount(end)} of ${formatCount(total)}`}
    </Pager>
  );
}

/** The footer of a table. A button without a handler is inactive, but keeps the keyboard focus. */
export function Pager(props: { onPrevious?(): void; onNext?(): void; children: ComponentChildren }) {
  const { onPrevious, onNext } = props;
  return (
    <div class="row pager">
      <span class="grow small muted">{props.children}</span>
      <IconButton
        small
        icon={ChevronLeft}
        label="Previous page"
        aria-disabled={!onPrevious}
        onClick={onPrevious}
      />
      <IconButton small icon={ChevronRight} label="Next page" aria-disabled={!onNext} onClick={onNext} />
    </div>
  );
}

function HeaderCell<T>({ column, sort, onSort }: SortProps & { column: Column<T> }) {
  const id = column.sortId;
  const isSorted = sort !== undefined && sort.id === id;
  const Arrow = sort?.descending ? ArrowDown : ArrowUp;
  const direction = sort?.descending ? "descending" : "ascending";
  return (
    <th scope="col" class={cellClass(column)} aria-sort={isSorted ? direction : undefined}>
      {id !== undefined && onSort ? (
        <button type="button" onClick={() => onSort({ id, descending: isSorted && !sort.descending })}>
          {column.header}
          {isSorted ? <Arrow /> : <ChevronsUpDown />}
        </button>
      ) : (
        column.header
      )}
    </th>
  );
}

function cellClass<T>(column: Column<T>): string {
  return classes(column.numeric && "numeric", column.wide && "wide-only");
}

/** Excludes clicks on a control, and the end of a text selection. */
function isRowClick(event: Event): boolean {
  return !(event.target as Element).closest("a, button, input, label, select") && !getSelection()?.toString();
}
