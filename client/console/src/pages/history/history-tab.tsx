// The timeline of a collection, with its kept moments and its branches.

import type { v1 } from "flotilla-db";
import { GitBranch } from "lucide-preact";
import { useState } from "preact/hooks";

import { collectionHref, useCall, useRight } from "../../app";
import {
  actionsColumn,
  Button,
  Card,
  type Column,
  Facts,
  formatCaller,
  formatCount,
  formatDuration,
  formatTime,
  Loaded,
  TableCard,
} from "../../ui";
import { BranchDialog, PromoteDialog, RestoreDialog, UndoDialog } from "./history-dialogs";

const EVENTS_MAX = 1_000;

/** A state of a collection. Without a moment, the present one. */
interface Selection {
  dialog: "undo" | "branch" | "promote";
  name: string;
  moment?: string;
}

const EVENT_COLUMNS: Column<v1.HistoryEvent>[] = [
  { header: "Time", cell: ({ time_ms }) => formatTime(time_ms) },
  {
    header: "Operation",
    cell: ({ operation }) => operation[0]!.toUpperCase() + operation.slice(1).replace("_", " "),
  },
  { header: "Records", numeric: true, cell: ({ records }) => (records ? formatCount(records) : "") },
  { header: "Caller", wide: true, cell: ({ caller }) => formatCaller(caller) },
];

function links(names: string[]) {
  return names.map((name, index) => [
    index > 0 && ", ",
    <a href={collectionHref(name, "history")}>{name}</a>,
  ]);
}

export function HistoryTab({ name }: { name: string }) {
  const load = useCall("collections/history", { name, limit: EVENTS_MAX });
  const [selection, setSelection] = useState<Selection>();
  const isAdmin = useRight("admin");
  const button = (label: string, dialog: Selection["dialog"], moment?: string) =>
    isAdmin && (
      <Button small variant="ghost" onClick={() => setSelection({ dialog, name, moment })}>
        {label}
      </Button>
    );
  const actions = (moment: string, label: string) =>
    moment && [button(label, "undo", moment), button("Branch", "branch", moment)];
  const props = selection && {
    ...selection,
    onClose: () => setSelection(undefined),
  };
  return (
    <Loaded load={load}>
      {({ events, moments, parent, branches, keep_seconds, oldest_ms }) => (
        <div class="stack">
          <Card
            title="History"
            actions={
              isAdmin && [
                parent && button("Promote", "promote"),
                <Button small icon={GitBranch} onClick={() => setSelection({ dialog: "branch", name })}>
                  New branch
                </Button>,
              ]
            }
          >
            <Facts
              items={[
                ["Kept for", keep_seconds ? formatDuration(Number(keep_seconds) * 1_000) : "Off"],
                ["Oldest moment", oldest_ms ? formatTime(oldest_ms) : "None"],
                ["Branch of", parent ? links([parent]) : "None"],
                ["Branches", branches.length > 0 ? links(branches) : "None"],
              ]}
            />
          </Card>
          <TableCard
            title="Timeline"
            label="Timeline"
            description="Newest first. The actions use the state right before the event."
            rows={events}
            columns={[...EVENT_COLUMNS, actionsColumn(({ undo }) => actions(undo, "Undo"))]}
            pageSize={25}
            empty="No recent writes."
          />
          {moments.length > 0 && (
            <TableCard
              title="Kept moments"
              label="Kept moments"
              rows={moments}
              columns={[
                { header: "Name", cell: (moment: v1.NamedMoment) => moment.name },
                { header: "Last write", cell: ({ time_ms }) => formatTime(time_ms) },
                actionsColumn((moment: v1.NamedMoment) => actions(moment.name.split("@")[1]!, "Return")),
              ]}
            />
          )}
          {props?.dialog === "undo" && <UndoDialog {...props} />}
          {props?.dialog === "branch" && <BranchDialog {...props} />}
          {props?.dialog === "promote" && <PromoteDialog {...props} parent={parent} />}
        </div>
      )}
    </Loaded>
  );
}

/** Lists the deleted collections that an undo can bring back. */
export function DeletedCollections({ pollMs }: { pollMs: number }) {
  const load = useCall("collections/history", { limit: EVENTS_MAX }, { pollMs });
  const [selected, setSelected] = useState<v1.HistoryEvent>();
  const rows = load.data?.events ?? [];
  return (
    <>
      {rows.length > 0 && (
        <TableCard
          title="Recently deleted"
          label="Recently deleted"
          rows={rows}
          columns={[
            { header: "Name", cell: ({ collection }) => collection },
            EVENT_COLUMNS[0]!,
            EVENT_COLUMNS[3]!,
            actionsColumn((event: v1.HistoryEvent) => (
              <Button small variant="ghost" onClick={() => setSelected(event)}>
                Restore
              </Button>
            )),
          ]}
          pageSize={10}
        />
      )}
      {selected && (
        <RestoreDialog
          name={selected.collection}
          moment={selected.undo}
          onClose={() => setSelected(undefined)}
        />
      )}
    </>
  );
}
