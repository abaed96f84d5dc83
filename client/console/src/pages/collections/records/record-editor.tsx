// Edits a record as JSON. Each write is conditional, so it never replaces an unseen change.

import { parseExactJson, type v1 } from "flotilla-db";
import { useMemo, useState } from "preact/hooks";

import { client, useAction, useUnsavedGuard } from "../../../app";
import {
  Button,
  Dialog,
  Drawer,
  Input,
  Notice,
  plural,
  Segmented,
  sentence,
  TextArea,
  toast,
  truncate,
} from "../../../ui";
import { byteLength, embeddingTimeoutMs } from "../embedding-timeout";
import { derivedVectors } from "../schema";
import { own, prettyJson, previewText } from "../values";
import { changedNames, type Merge, merge, parseObject } from "./edits";
import type { RecordRow } from "./use-scan";

const COLLISIONS_SHOWN_MAX = 20;
/** Wrapping a very long line slows down each keystroke, and hides the following fields. */
const WRAPPED_CHARS_MAX = 100_000;

export async function readRecord(
  collection: string,
  key: v1.Key,
  signal?: AbortSignal,
): Promise<RecordRow | null> {
  const [record] = await client()
    .collection(collection)
    .get([key], { with_vectors: true, parse: parseExactJson, signal });
  return record ?? null;
}

/** Without `base`, inserts the record. Otherwise keeps its expiry time and its unchanged vectors. */
async function writeRecord(
  collection: string,
  record: RecordRow,
  base: RecordRow | null,
  timeoutMs?: number,
): Promise<v1.UpsertResponse | v1.PatchResponse> {
  if (!base) {
    const records = [record as v1.RecordInput];
    return client().call("records/upsert", { collection, records, mode: "insert_only" }, { timeoutMs });
  }
  const changed = changedNames(base.vectors, record.vectors);
  const patch = {
    key: base.key,
    if_version: base.version,
    vectors: Object.fromEntries(
      Object.entries(record.vectors).filter(
        ([vector, values]) => values !== null && changed.includes(vector),
      ),
    ),
    unset_vectors: changed.filter((vector) => (own(record.vectors, vector) ?? null) === null),
  };
  const change = { replace: record.payload as v1.MapValueInput };
  return client().call("records/patch", { collection, patches: { patches: [patch], change } }, { timeoutMs });
}

function toTexts(record?: { payload?: unknown; vectors?: unknown }) {
  return { Payload: prettyJson(record?.payload ?? {}), Vectors: prettyJson(record?.vectors ?? {}) };
}

interface RecordEditorProps {
  spec: v1.CollectionSpec;
  /** Absent for a new record. */
  record?: RecordRow;
  onSave?(): void;
  onClose(): void;
}

export function RecordEditor({ spec, record, onSave, onClose }: RecordEditorProps) {
  const original = useMemo(() => toTexts(record), []);
  // The stored version that the texts are based on.
  const [base, setBase] = useState(record ?? null);
  const [texts, setTexts] = useState(original);
  const [newKey, setNewKey] = useState("");
  const [part, setPart] = useState<keyof typeof texts>("Payload");
  const [collisions, setCollisions] = useState<Merge["collisions"]>();
  const [isDiscarding, setDiscarding] = useState(false);
  const isDirty = newKey !== "" || texts.Payload !== original.Payload || texts.Vectors !== original.Vectors;
  useUnsavedGuard(isDirty);

  const save = useAction(async () => {
    const content = {
      payload: parseObject("Payload", texts.Payload),
      vectors: parseObject("Vectors", texts.Vectors),
    };
    const edited = { key: newKey, ...record, ...content } as RecordRow;
    if (record && !base) {
      // The vectors of a deleted record can belong to an older text.
      derivedVectors(spec).forEach((name) => delete edited.vectors[name]);
    }
    const timeoutMs =
      derivedVectors(spec).length > 0 ? embeddingTimeoutMs(byteLength(texts.Payload)) : undefined;
    const { conflicts, coverage } = await writeRecord(spec.name, edited, base, timeoutMs);
    const [conflict] = conflicts;
    if (!conflict) {
      toast(["Saved the record.", ...(coverage?.warnings ?? []).map(sentence)].join(" "));
      onSave?.();
      onClose();
      return;
    }
    if (!record || conflict.version === base?.version) {
      throw new Error(`The record was not saved: ${conflict.reason}`);
    }
    const stored = await readRecord(spec.name, record.key);
    setBase(stored);
    if (stored) {
      const { payload, vectors } = base ?? record;
      const merged = merge({ payload, vectors }, content, { ...stored });
      setTexts(toTexts(merged.fields));
      setCollisions(merged.collisions);
    }
  });

  function requestClose() {
    if (isDirty) {
      setDiscarding(true);
    } else {
      onClose();
    }
  }

  const footer = (
    <>
      <span class="grow small muted">{isDirty && "Unsaved changes"}</span>
      <Button disabled={save.isRunning} onClick={requestClose}>
        Cancel
      </Button>
      <Button variant="primary" busy={save.isRunning} onClick={save.run}>
        Save
      </Button>
    </>
  );
  const discardFooter = (
    <>
      <Button autofocus onClick={() => setDiscarding(false)}>
        Keep editing
      </Button>
      <Button variant="danger" onClick={onClose}>
        Discard
      </Button>
    </>
  );
  return (
    <>
      <Drawer
        title={record ? `Edit record ${record.key}` : "New record"}
        onClose={requestClose}
        action={save}
        footer={footer}
      >
        {record && !base && (
          <Notice tone="warning" title="Not saved: the record was deleted while you edited it.">
            Save again to create it.
          </Notice>
        )}
        {base && collisions && <MergeNotice key={base.version} collisions={collisions} />}
        {!record && (
          <Input
            label="Key"
            hint="A text or an integer."
            class="mono"
            autofocus
            value={newKey}
            onValue={setNewKey}
          />
        )}
        {Object.keys(spec.vectors).length > 0 && (
          <Segmented label="Part of the record" options={Object.keys(texts)} value={part} onValue={setPart} />
        )}
        <TextArea
          key={part}
          fieldClass="record-editor"
          label={`${part} as JSON`}
          hint={
            part === "Payload"
              ? "1 is an integer, and 1.0 is a float."
              : `By name: ${Object.keys(spec.vectors).join(", ")}.`
          }
          autofocus={Boolean(record)}
          readOnly={save.isRunning}
          wrap={original[part].length > WRAPPED_CHARS_MAX ? "off" : "soft"}
          value={texts[part]}
          onValue={(text) => setTexts({ ...texts, [part]: text })}
        />
      </Drawer>
      {isDiscarding && (
        <Dialog title="Discard your changes?" onClose={() => setDiscarding(false)} footer={discardFooter}>
          <p>Your changes to this record are not saved.</p>
        </Dialog>
      )}
    </>
  );
}

function MergeNotice({ collisions }: Pick<Merge, "collisions">) {
  return (
    <Notice tone="warning" title="Not saved: the record changed while you edited it.">
      The editor now shows the new version with your changes. Check it and save again.
      {collisions.length > 0 && (
        <>
          {" "}
          Your changes replace {plural(collisions.length, "newer value")}:
          <ul>
            {collisions.slice(0, COLLISIONS_SHOWN_MAX).map(({ path, stored }) => (
              <li key={path}>
                <code>{truncate(path, 100)}</code>: {previewText(stored) || "(removed)"}
              </li>
            ))}
          </ul>
        </>
      )}
    </Notice>
  );
}
