import { Download } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";

import { collectionHref, useAction, useUnsavedGuard } from "../../../app";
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
import { type Options, runCommand } from "../table-command";

export interface ImportTask {
  file: File;
  collection: string;
  options: Options;
}

export interface Reject {
  /** Null in formats without lines. */
  line: number | null;
  row: number;
  reason: string;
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
  const { file, collection, options } = task;
  const [progress, setProgress] = useState(0);
  const [result, setResult] = useState<{ counts: Record<string, number>; lines: string[] }>();
  const controller = useMemo(() => new AbortController(), []);
  const { run, error } = useAction(async () => {
    function onPart(part: Uint8Array) {
      const [, done, total] = /.*rows read: (\d+)\/(\d+)/s.exec(new TextDecoder().decode(part)) ?? [];
      // Only the summary proves the end.
      setProgress((shown) => (total ? Math.min(Number(done) / Number(total), 0.99) : shown));
    }
    const { live, output } = await runCommand("import", options, { file, signal: controller.signal, onPart });
    setResult({ counts: JSON.parse(output), lines: (await live.text()).split("\n") });
  });
  useEffect(() => (void run(), () => controller.abort()), []);
  const { records = 0, inserted = 0, replaced = 0, conflicts = 0, rejected = 0 } = result?.counts ?? {};
  const starting = (start: string) => result?.lines.filter((line) => line.startsWith(start)) ?? [];
  const activity = error
    ? "The import stopped. Written records remain, and a repeated import completes them."
    : "The import is running. Keep this page open.";
  return (
    <>
      <ProgressCard
        collection={collection}
        progress={result ? 1 : progress}
        isComplete={Boolean(result)}
        status={result ? `Imported ${plural(records, "row")}.` : activity}
      >
        <Warnings warnings={starting("warning: ").map((line) => line.replace("warning: ", ""))} />
        <ErrorNotice error={!controller.signal.aborted && error} />
        <div class="row">
          {result && (
            <>
              <Button variant="primary" href={collectionHref(collection)}>
                Show records
              </Button>
              <Button href={collectionHref(collection, "search")}>Search</Button>
            </>
          )}
          {result || error ? (
            <>
              <Button onClick={onBack}>Back to the preview</Button>
              <Button onClick={onReset}>Import another file</Button>
            </>
          ) : (
            <Button onClick={() => controller.abort()}>Stop</Button>
          )}
        </div>
      </ProgressCard>
      {result && (
        <Stats>
          <Stat label="New records" value={formatCount(inserted)} />
          <Stat
            label={options.mode === "insert" ? "Skipped: key exists" : "Changed: same key"}
            value={formatCount(replaced + conflicts)}
          />
          <Stat label="Invalid rows" value={formatCount(rejected)} />
        </Stats>
      )}
      <RejectList
        rejects={starting("{")
          .map((line): Reject => JSON.parse(line))
          .sort((a, b) => a.row - b.row)}
        count={rejected}
        description="These rows were not imported."
      />
    </>
  );
}

const placeOf = ({ line, row }: Reject) => line ?? `row ${row}`;

const REJECT_COLUMNS: Column<Reject>[] = [
  { header: "Line", cell: placeOf },
  {
    header: "Reason",
    cell: ({ reason }) => (
      <p class="import-reason">
        <Prose text={reason} />
      </p>
    ),
  },
];

/** `rejects` can be only the first of `count`. */
export function RejectList({
  rejects,
  count,
  description,
}: {
  rejects: Reject[];
  count: number;
  description: string;
}) {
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
          rejects.map((reject) => `${placeOf(reject)}: ${reject.reason}\n`),
        )
      }
    >
      Download list
    </Button>
  );
  return (
    <TableCard
      label="Invalid rows"
      title={plural(count, "invalid row")}
      description={description}
      actions={save}
      rows={rejects}
      columns={REJECT_COLUMNS}
      pageSize={10}
    />
  );
}
