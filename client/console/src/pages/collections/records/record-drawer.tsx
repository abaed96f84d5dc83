import type { v1 } from "flotilla-db";
import { Pencil, Search, SearchX, Trash2 } from "lucide-preact";
import { useState } from "preact/hooks";

import { client, collectionHref, useLoad, useRight } from "../../../app";
import { Button, CopyButton, Drawer, EmptyState, formatTime, Loaded, toast, truncate } from "../../../ui";
import { DeleteDialog } from "../delete-dialog";
import { vectorNames } from "../schema";
import { ValueTree } from "../value-view";
import { keyText, prettyJson } from "../values";
import { readRecord, RecordEditor } from "./record-editor";
import type { RecordRow } from "./use-scan";

interface RecordDrawerProps {
  spec: v1.CollectionSpec;
  recordKey: v1.Key;
  onClose(): void;
}

export function RecordDrawer(props: RecordDrawerProps) {
  // An open editor or confirmation must not continue with another record.
  return <KeyedDrawer key={String(props.recordKey)} {...props} />;
}

function KeyedDrawer({ spec, recordKey, onClose }: RecordDrawerProps) {
  const load = useLoad((signal) => readRecord(spec.name, recordKey, signal), [spec.name, recordKey]);
  // A refresh must not change the record in the editor.
  const [edited, setEdited] = useState<RecordRow>();
  const [isDeleting, setDeleting] = useState(false);
  const canWrite = useRight("write");
  const record = load.data;
  const vectorName = vectorNames(spec).find((name) => record && Object.hasOwn(record.vectors, name));

  async function deleteRecord() {
    await client().collection(spec.name).delete([recordKey]);
    toast("Deleted 1 record.");
    onClose();
  }

  const footer = record && (canWrite || vectorName) && (
    <>
      {canWrite && (
        <Button icon={Trash2} onClick={() => setDeleting(true)}>
          Delete
        </Button>
      )}
      {vectorName && (
        <Button
          icon={Search}
          href={collectionHref(spec.name, "search", { like: keyText(record.key), using: vectorName })}
        >
          Find similar
        </Button>
      )}
      {canWrite && (
        <Button variant="primary" icon={Pencil} busy={load.isLoading} onClick={() => setEdited(record)}>
          Edit
        </Button>
      )}
    </>
  );
  return (
    <>
      <Drawer title={`Record ${recordKey}`} onClose={onClose} footer={footer}>
        <Loaded load={load}>
          {(found) =>
            found ? (
              <RecordView record={found} />
            ) : (
              <EmptyState icon={SearchX} title="This record does not exist" />
            )
          }
        </Loaded>
      </Drawer>
      {edited && <RecordEditor spec={spec} record={edited} onClose={() => setEdited(undefined)} />}
      {isDeleting && (
        <DeleteDialog title="Delete this record?" onDelete={deleteRecord} onClose={() => setDeleting(false)}>
          This deletes the record <code>{truncate(String(recordKey), 100)}</code> with its vectors.
        </DeleteDialog>
      )}
    </>
  );
}

function RecordView({ record }: { record: RecordRow }) {
  return (
    <>
      <div class="row">
        <p class="grow muted small">
          Version {String(record.version)}
          {record.expires_at_ms !== undefined && ` · expires ${formatTime(record.expires_at_ms)}`}
        </p>
        <CopyButton label="Copy JSON" text={() => prettyJson(record)} />
      </div>
      <section class="stack-tight">
        <h3>Payload</h3>
        <ValueTree value={record.payload} />
      </section>
      {Object.keys(record.vectors).length > 0 && (
        <section class="stack-tight">
          <h3>Vectors</h3>
          <ValueTree value={record.vectors} />
        </section>
      )}
    </>
  );
}
