import type { v1 } from "flotilla-db";
import { Download } from "lucide-preact";
import type { ComponentChildren } from "preact";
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

/** Starts `run`, which calls `checkpoint` between its requests to show its progress and to allow a pause. */
export function usePausable(run: (checkpoint: () => void) => Promise<void>) {
  const [, setSteps] = useState(0);
  // A pause waits for the running request, so that the counts are exact.
  const shouldPause = useRef(false);
  const { error, run: resume } = useAction(() => {
    shouldPause.current = false;
    return run(() => {
      if (shouldPause.current) {
        throw PAUSE;
      }
      setSteps((steps) => steps + 1);
    });
  });

  function pause() {
    shouldPause.current = true;
  }

  useEffect(() => {
    void resume();
    return pause;
  }, []);
  return { isStopped: Boolean(error), failure: error !== PAUSE && error, resume, pause };
}

interface ProgressCardProps {
  collection: string;
  /** 0 to 1. */
  progress: number;
  isComplete: boolean;
  status: string;
  children: ComponentChildren;
}

export function ProgressCard({ collection, progress, isComplete, status, children }: ProgressCardProps) {
  const statusLine = useRef<HTMLParagraphElement>(null);
  useEffect(() => statusLine.current!.focus(), []);
  useUnsavedGuard(!isComplete);
  return (
    <Card title={`Import into ${collection}`} actions={<span class="muted">{formatPercent(progress)}</span>}>
      <div class="stack">
        <Progress label="Import" value={progress} tone={isComplete ? "success" : "info"} />
        <p ref={statusLine} class="import-status" tabIndex={-1} role="status">
          {status}
        </p>
        {children}
      </div>
    </Card>
  );
}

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
  const [undoStep] = useState(() => crypto.getRandomValues(new BigUint64Array(1))[0]!);
  const { isStopped, failure, resume, pause } = usePausable((checkpoint) =>
    job.run((records, timeoutMs) => {
      checkpoint();
      const request = { collection, mode, records: records as v1.RecordInput[], undo_step: undoStep };
      return client().call("records/upsert", request, { timeoutMs });
    }),
  );
  const activity = isStopped
    ? `The import stopped after line ${formatCount(job.line)}. The written records remain.`
    : "The import is running. Keep this page open.";
  return (
    <>
      <ProgressCard
        collection={collection}
        progress={job.progress}
        isComplete={job.isComplete}
        status={job.isComplete ? `Imported ${plural(job.inserted + job.replaced, "row")}.` : activity}
      >
        <Warnings warnings={job.warnings} />
        <ErrorNotice error={failure} />
        <div class="row">
          {job.isComplete && (
            <Button variant="primary" href={collectionHref(collection)}>
              Show records
            </Button>
          )}
          {job.isComplete && job.isEmbedded && (
            <Button href={collectionHref(collection, "search")}>Search</Button>
          )}
          {!job.isComplete && job.rejects.size < REJECTS_MAX && (
            <Button onClick={isStopped ? resume : pause}>{isStopped ? "Continue" : "Pause"}</Button>
          )}
          {(job.isComplete || isStopped) && (
            <>
              <Button onClick={onBack}>Back to the preview</Button>
              <Button onClick={onReset}>Import another file</Button>
            </>
          )}
        </div>
      </ProgressCard>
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
