// The filter, the record table and the facets. The table never waits for counts or facets.

import "./records.css";

import type { v1 } from "flotilla-db";
import { Columns3, Download, Plus, RefreshCw, SearchX, Table2 } from "lucide-preact";
import { useLayoutEffect, useMemo, useState } from "preact/hooks";

import { client, refresh, setParams, useLoad, useParam, useRight } from "../../../app";
import {
  Button,
  Card,
  EmptyState,
  ErrorNotice,
  formatCount,
  IconButton,
  Loading,
  Notice,
  Pager,
  plural,
  Progress,
  Warnings,
} from "../../../ui";
import { FilterInput } from "../filter/filter-input";
import { isFilterError } from "../filter/text";
import { ColumnsDialog, useColumns } from "./columns";
import { DeleteButton } from "./delete-button";
import { ExportDialog } from "./export-dialog";
import { Facets } from "./facets";
import { RecordDrawer } from "./record-drawer";
import { RecordEditor } from "./record-editor";
import { RecordTable } from "./record-table";
import { keysFilter, selectedKeys } from "./selection";
import { slowRead } from "./slow-reads";
import { useScan } from "./use-scan";

/** Returns the scan that the URL describes. */
function useRequest(collection: string) {
  const [text, setText] = useParam("filter");
  const [selection] = useParam("selection");
  const [sort] = useParam("sort");
  const [order] = useParam("order");
  const filter = useMemo((): v1.Filter | undefined => {
    // A lost selection must match no record, because the user can delete all matches.
    const all = [text.trim() && text, selection && keysFilter(selectedKeys(selection) ?? [])].filter(Boolean);
    return all.length > 1 ? { all } : all[0];
  }, [text, selection]);
  const request = useMemo(
    () => ({ collection, filter, order_by: sort, descending: order === "desc" }),
    [collection, filter, sort, order],
  );
  return { request, text, setText, selection };
}

export function RecordsTab({ spec }: { spec: v1.CollectionSpec }) {
  const { request, text, setText, selection } = useRequest(spec.name);
  const { filter } = request;
  const scan = useScan(request);
  const { data: page, error, isLoading } = scan.load;
  const payloads = useMemo(() => scan.records.map(({ payload }) => payload), [scan.records]);
  const columns = useColumns(spec, payloads);
  const canWrite = useRight("write");
  const [openKey, setOpenKey] = useParam("record");
  const [dialog, setDialog] = useState<"columns" | "export" | "new">();
  const [checked, setChecked] = useState<v1.Key[]>([]);
  const isShown = (key: v1.Key) => scan.records.some((record) => record.key === key);
  useLayoutEffect(() => setChecked(checked.filter(isShown)), [scan.records]);

  // Counts and facets start after the table has arrived.
  const isReady = page !== undefined && page.position.request.filter === filter;
  const count = useLoad(
    (signal) => slowRead(signal, (options) => client().collection(spec.name).count(filter, options)),
    [filter],
    { enabled: isReady },
  );

  const matchCount = count.isLoading || count.error ? undefined : count.data;

  function restart() {
    scan.restart();
    refresh();
  }

  function closeDialog() {
    setDialog(undefined);
  }

  const offset = page?.position.offset ?? 0;
  const empty =
    filter || offset ? (
      <EmptyState icon={SearchX} title="No record matches">
        Change or clear the filter.
      </EmptyState>
    ) : (
      <EmptyState icon={Table2} title="No records yet">
        Import a file, or add the first record.
      </EmptyState>
    );
  return (
    <>
      <div class="records-toolbar">
        <FilterInput
          spec={spec}
          value={text}
          onApply={(next) => (next === text ? restart() : setText(next))}
          error={error}
          paths={columns.paths}
          payloads={payloads}
        />
        <Button icon={Columns3} onClick={() => setDialog("columns")}>
          Columns
        </Button>
        <Button icon={Download} onClick={() => setDialog("export")}>
          Export
        </Button>
        {canWrite && (
          <Button icon={Plus} onClick={() => setDialog("new")}>
            New record
          </Button>
        )}
      </div>
      {selection && <SelectionNotice keys={selectedKeys(selection)} />}
      <ErrorNotice error={!isFilterError(error) && error} onRetry={restart} />
      {scan.isCurrent && <Warnings warnings={page?.coverage?.warnings} />}
      {page?.state_changed && (
        <Notice>
          This page shows a newer state than the first page, so changed records can be missing or repeated.
        </Notice>
      )}
      <div class="records-layout">
        <Card flush class="records-card">
          <div class="row records-bar">
            <strong class="grow" role="status">
              {matchCount !== undefined && plural(matchCount, filter ? "matching record" : "record")}
              {count.isLoading && "Counting…"}
              {count.error && "The count failed"}
              {error && !isReady && page && "Result of the previous filter"}
            </strong>
            {canWrite && (
              <DeleteButton
                collection={spec.name}
                checked={checked}
                filter={filter}
                matchCount={matchCount}
                onDelete={(keys) => keys || scan.restart()}
              />
            )}
            <IconButton small icon={RefreshCw} label="Refresh" onClick={restart} />
            {isLoading && <Progress label="Loading records" />}
          </div>
          {page ? (
            <RecordTable
              spec={spec}
              records={scan.records}
              paths={columns.shown}
              request={request}
              checked={checked}
              onCheck={canWrite ? setChecked : undefined}
              empty={empty}
            />
          ) : (
            isLoading && <Loading />
          )}
          {(scan.records.length > 0 || scan.onPrevious || scan.onNext) && (
            <Pager onPrevious={scan.onPrevious} onNext={scan.onNext}>
              {scan.records.length > 0 &&
                `Records ${formatCount(offset + 1)}–${formatCount(offset + scan.records.length)}`}
              {columns.shown.length < columns.paths.length &&
                ` · ${columns.shown.length} of ${plural(columns.paths.length, "field")}`}
            </Pager>
          )}
        </Card>
        {page && (
          <Facets
            spec={spec}
            paths={columns.shown}
            payloads={payloads}
            scope={{ collection: spec.name, filter, text, setText, isReady }}
          />
        )}
      </div>
      {openKey && <RecordDrawer spec={spec} recordKey={openKey} onClose={() => setOpenKey("")} />}
      {dialog === "new" && <RecordEditor spec={spec} onSave={scan.restart} onClose={closeDialog} />}
      {dialog === "columns" && <ColumnsDialog spec={spec} columns={columns} onClose={closeDialog} />}
      {dialog === "export" && (
        <ExportDialog
          spec={spec}
          request={request}
          paths={columns.shown}
          count={count.data}
          onClose={closeDialog}
        />
      )}
    </>
  );
}

function SelectionNotice({ keys }: { keys?: v1.Key[] }) {
  const clear = (
    <Button small onClick={() => setParams({ selection: undefined })}>
      Clear selection
    </Button>
  );
  return (
    <Notice tone={keys ? "info" : "warning"} actions={clear}>
      {keys
        ? `Limited to ${plural(keys.length, "selected record")} from the vector map.`
        : "This browser tab does not have the selection. Select the records on the vector map again."}
    </Notice>
  );
}
