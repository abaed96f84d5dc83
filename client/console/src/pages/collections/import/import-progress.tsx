import type { v1 } from "flotilla-db";
import { Download } from "lucide-preact";
import { useEffect, useRef, useState } from "preact/hooks";

import { client, collectionHref, useAction, useUnsavedGuard } from "../../../app";
import {
  Button,
  Card,
  type Column,
  ErrorNotice,
  formatCount,
  formatPercent,
  plural,
  Progress,
  Prose,
  Stat,
  Stats,
  TableCard,
  Warnings,
} from "../../../ui";
import { download } from "../download";
import { type ImportJob, type Reject, REJECTS_MAX } from "./job";

export interface ImportTask {
  collection: string;
  mode: v1.WriteMode;
  job: ImportJob;
}

const PAUSE = new Error("The import is paused.");

export function ImportProgress({
  task,
  onBack,
  onReset,
}: {
  task: ImportTask;
  onBack(): void;
  onReset(): void;
}) {
  const { collection, mode, job } = task;
  const [, setLine] = useState(0);
  const status = useRef<HTMLParagraphElement>(null);
  // A pause waits for the running request, so that the counts are exact.
  const shouldPause = useRef(false);
  const action = useAction(() => {
    shouldPause.current = false;
    return job.run((records) => {
      if (shouldPause.current) {
        throw PAUSE;
      }
      setLine(job.line);
      return client().call("records/upsert", { collection, mode, records: records as v1.RecordInput[] });
    });
  });

  function pause() {
    shouldPause.current = true;
  }

  useEffect(() => {
    void action.run();
    status.current!.focus();
    return pause;
  }, []);
  useUnsavedGuard(!job.isComplete);

  const activity = action.error
    ? `The import stopped after line ${formatCount(job.line)}. The written records remain.`
    : "The import is running. Keep this page open.";
  return (
    <>
      <Card
        title={`Import into ${collection}`}
        actions={<span class="muted">{formatPercent(job.progress)}</span>}
      >
        <div class="stack">
          <Progress label="Import" value={job.progress} tone={job.isComplete ? "success" : "info"} />
          <p ref={status} class="import-status" tabIndex={-1} role="status">
            {job.isComplete ? `Imported ${plural(job.inserted + job.replaced, "row")}.` : activity}
          </p>
          <Warnings warnings={job.warnings} />
          <ErrorNotice error={action.error !== PAUSE && action.error} />
          <div class="row">
            {job.isComplete && (
              <Button variant="primary" href={collectionHref(collection)}>
                Show records
              </Button>
            )}
            {!job.isComplete && job.rejects.size < REJECTS_MAX && (
              <Button onClick={action.error ? action.run : pause}>
                {action.error ? "Continue" : "Pause"}
              </Button>
            )}
            {(job.isComplete || action.error) && (
              <>
                <Button onClick={onBack}>Back to the preview</Button>
                <Button onClick={onReset}>Import another file</Button>
              </>
            )}
          </div>
        </div>
      </Card>
      <Stats>
        <Stat label="New records" value={formatCount(job.inserted)} />
        <Stat
          label={mode === "upsert" ? "Replaced: same key" : "Skipped: key exists"}
          value={formatCount(job.replaced + job.skipped)}
        />
        <Stat label="Invalid rows" value={formatCount(job.rejects.size)} />
      </Stats>
      <RejectList
        rejects={[...job.rejects.values()].sort((a, b) => a.line - b.line)}
        description="These rows were not imported."
      />
    </>
  );
}

const REJECT_COLUMNS: Column<Reject>[] = [
  { header: "Line", cell: ({ line }) => line },
  {
    header: "Reason",
    cell: ({ reason }) => (
      <p class="import-reason">
        <Prose text={reason} />
      </p>
    ),
  },
  { header: "Row", cell: ({ text }) => <span class="mono muted">{text}</span> },
];

export function RejectList({ rejects, description }: { rejects: Reject[]; description: string }) {
  if (rejects.length === 0) {
    return null;
  }
  const save = (
    <Button
      small
      icon={Download}
      onClick={() =>
        download(
          "invalid-rows.txt",
          rejects.map(({ line, reason }) => `line ${line}: ${reason}\n`),
        )
      }
    >
      Download list
    </Button>
  );
  return (
    <TableCard
      label="Invalid rows"
      title={plural(rejects.length, "invalid row")}
      description={description}
      actions={save}
      rows={rejects}
      columns={REJECT_COLUMNS}
      pageSize={10}
    />
  );
}
