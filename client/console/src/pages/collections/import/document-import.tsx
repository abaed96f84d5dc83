// The import of documents: the choice of the collection, and the progress.

import { useState } from "preact/hooks";

import { collectionHref, useAction } from "../../../app";
import {
  Button,
  Card,
  ChangeError,
  describeError,
  ErrorNotice,
  formatBytes,
  Notice,
  plural,
  Prose,
  TableCard,
  truncate,
} from "../../../ui";
import { embeddedFields } from "../schema";
import { useDestination } from "./destination";
import { DocumentJob, documentSchema } from "./document-job";
import { ProgressCard, usePausable } from "./import-progress";

interface DocumentImportProps {
  files: File[];
  onReadAsTable(): void;
  onReset(): void;
}

export function DocumentImport({ files, onReadAsTable, onReset }: DocumentImportProps) {
  const { name, existing, model, isChecked, target, controls, create } = useDestination("documents", true);
  const [job, setJob] = useState<DocumentJob>();
  const start = useAction(async () => {
    if (!existing) {
      await create(documentSchema(model));
    }
    setJob(new DocumentJob(name, files));
  });
  if (job) {
    return <DocumentProgress job={job} onReset={onReset} />;
  }
  const bytes = files.reduce((sum, { size }) => sum + size, 0);
  return (
    <>
      <Card
        title={plural(files.length, "document")}
        description={`${formatBytes(bytes)} · ${truncate(files.map((file) => file.name).join(", "), 120)}`}
        actions={
          <>
            {files.length === 1 && (
              <Button small onClick={onReadAsTable}>
                Read as a table
              </Button>
            )}
            <Button small onClick={onReset}>
              Choose other files
            </Button>
          </>
        }
      >
        <div class="import-fields">{controls}</div>
      </Card>
      <ErrorNotice error={target.error} onRetry={target.reload} />
      {existing && (
        <Notice>
          Each file replaces the stored document with the same name, and keeps the fields that you have added.
        </Notice>
      )}
      {existing && !embeddedFields(existing).includes("text") && (
        <Notice tone="warning" title="Searches by meaning will not find these documents.">
          The collection has no embedding of the field <code>text</code>. You can add one in its schema.
        </Notice>
      )}
      <ChangeError error={start.error} />
      <div class="row">
        <Button variant="primary" disabled={!isChecked} busy={start.isRunning} onClick={start.run}>
          {existing ? "Import documents" : "Create collection and import"}
        </Button>
      </div>
    </>
  );
}

function DocumentProgress({ job, onReset }: { job: DocumentJob; onReset(): void }) {
  const { isStopped, failure, resume, pause } = usePausable((checkpoint) => job.run(checkpoint));
  const { collection, current } = job;
  const activity = isStopped
    ? `The import stopped at ${current?.name}.`
    : `Importing ${current?.name}. Keep this page open.`;

  function skip() {
    job.skip(failure);
    void resume();
  }

  return (
    <>
      <ProgressCard
        collection={collection}
        progress={job.progress}
        isComplete={!current}
        status={current ? activity : `Imported ${plural(job.stored, "document")}.`}
      >
        <ErrorNotice error={failure} />
        <div class="row">
          {current ? (
            <Button onClick={isStopped ? resume : pause}>{isStopped ? "Continue" : "Pause"}</Button>
          ) : (
            <Button variant="primary" href={collectionHref(collection, "search")}>
              Search
            </Button>
          )}
          {failure && <Button onClick={skip}>Skip this file</Button>}
          {(!current || isStopped) && <Button onClick={onReset}>Import other files</Button>}
        </div>
      </ProgressCard>
      <FileProblems kind="Skipped" rows={job.skipped} />
      <FileProblems kind="Incomplete" rows={job.incomplete} />
      <FileProblems kind="Decoded" rows={job.guessed} />
    </>
  );
}

function FileProblems({ kind, rows }: { kind: string; rows: DocumentJob["skipped"] }) {
  return rows.length === 0 ? null : (
    <TableCard
      label={`${kind} files`}
      title={plural(rows.length, `${kind.toLowerCase()} file`)}
      rows={rows}
      pageSize={10}
      columns={[
        { header: "File", cell: ({ name }) => <span class="mono">{name}</span> },
        {
          header: "Reason",
          cell: ({ error }) => (
            <p class="import-reason">
              <Prose text={describeError(error)} />
            </p>
          ),
        },
      ]}
    />
  );
}
