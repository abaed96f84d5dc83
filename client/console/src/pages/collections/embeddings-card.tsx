// The derived vectors of a collection, with the steps of a change of the model: add, wait and drop.

import type { v1 } from "flotilla-db";
import { Plus, Trash2 } from "lucide-preact";
import { useId, useState } from "preact/hooks";

import { client, useAction, useModels } from "../../app";
import {
  Badge,
  Button,
  Card,
  type Column,
  Dialog,
  ErrorNotice,
  Field,
  formatCount,
  IconButton,
  Input,
  Notice,
  plural,
  Progress,
  Prose,
  Select,
  sentence,
  Table,
  toast,
} from "../../ui";
import { DeleteDialog } from "./delete-dialog";
import { derivedVectors, embeddedFields, toEmbedding } from "./embeddings";
import { useRight } from "./rights";
import { own } from "./values";

type EmbeddingRow = v1.Embedding & Partial<v1.EmbeddingStatus> & { name: string };

const COLUMNS: Column<EmbeddingRow>[] = [
  { id: "name", header: "Vector", cell: ({ name }) => <span class="mono">{name}</span> },
  { id: "progress", header: "Progress", cell: (row) => <FillProgress {...row} /> },
  { id: "model", header: "Model", cell: ({ model, identity }) => <span title={identity}>{model}</span> },
  {
    id: "fields",
    header: "Text fields",
    cell: ({ fields }) => <span class="mono">{fields.join(", ")}</span>,
  },
  {
    id: "limit",
    header: "Length limit",
    wide: true,
    cell: ({ max_tokens }) => (max_tokens ? plural(max_tokens, "token") : "–"),
  },
];

function FillProgress({ name, filling, embedded = 0, pending = 0 }: EmbeddingRow) {
  const total = Number(embedded) + Number(pending);
  if (!filling && !pending) {
    return (
      <>
        <Badge tone="success">Complete</Badge> <span class="muted small">{plural(total, "record")}</span>
      </>
    );
  }
  return (
    <>
      <Progress label={`Embeddings of ${name}`} value={Number(embedded) / total || 0} />
      <span class="muted small">
        {formatCount(embedded)} of {plural(total, "record")}
      </span>
    </>
  );
}

interface SchemaProps {
  spec: v1.CollectionSpec;
  onChange(): void;
}

export function EmbeddingsCard({ spec, status, onChange }: SchemaProps & { status: v1.CollectionStatus }) {
  const models = useModels();
  const isAdmin = useRight("admin");
  const [isAdding, setAdding] = useState(false);
  const [dropped, setDropped] = useState("");
  const canAdd = isAdmin && models.length > 0;
  const rows: EmbeddingRow[] = derivedVectors(spec).map((name) => ({
    ...spec.vectors[name]!.embedding!,
    ...own(status.embeddings, name),
    name,
  }));
  const dropColumn: Column<EmbeddingRow> = {
    id: "drop",
    header: <span class="sr-only">Actions</span>,
    numeric: true,
    cell: ({ name }) => (
      <IconButton small icon={Trash2} label={`Delete the vector ${name}`} onClick={() => setDropped(name)} />
    ),
  };

  async function drop() {
    await client()
      .collection(spec.name)
      .update({ drop_vectors: [dropped] });
    toast(`Deleted the vector ${dropped}.`);
    onChange();
  }

  if (rows.length === 0 && !canAdd) {
    return null;
  }
  return (
    <>
      {rows.map(
        ({ name, error }) =>
          error && (
            <Notice key={name} tone="warning" title={`The vector ${name} makes no progress.`}>
              <Prose text={sentence(error)} />
            </Notice>
          ),
      )}
      <Card
        flush
        title="Embeddings"
        description="To change the model, add an embedding of the same fields. Searches switch when it is complete."
        actions={
          canAdd && (
            <Button small icon={Plus} onClick={() => setAdding(true)}>
              Add embedding
            </Button>
          )
        }
      >
        <Table
          label="Embeddings"
          rows={rows}
          rowKey={({ name }) => name}
          columns={isAdmin ? [...COLUMNS, dropColumn] : COLUMNS}
          empty="No vector is derived from text. An embedding lets you search by meaning."
        />
      </Card>
      {isAdding && (
        <AddDialog spec={spec} models={models} onChange={onChange} onClose={() => setAdding(false)} />
      )}
      {dropped && (
        <DeleteDialog
          title="Delete this vector?"
          confirmation={dropped}
          onDelete={drop}
          onClose={() => setDropped("")}
        >
          This removes the vector <strong>{dropped}</strong> from all records. Their texts remain.
        </DeleteDialog>
      )}
    </>
  );
}

function AddDialog({ spec, models, onChange, onClose }: SchemaProps & { models: string[]; onClose(): void }) {
  const formId = useId();
  const [name, setName] = useState("");
  const [model, setModel] = useState(models[0]!);
  const [fields, setFields] = useState(embeddedFields(spec).join(", "));
  const add = useAction(async (event: Event) => {
    event.preventDefault();
    await client()
      .collection(spec.name)
      .update({ add_vectors: { [name.trim()]: { embedding: toEmbedding(model, fields) } } });
    onChange();
    onClose();
  });
  const footer = (
    <>
      <Button onClick={onClose}>Cancel</Button>
      <Button type="submit" form={formId} variant="primary" busy={add.isRunning}>
        Add
      </Button>
    </>
  );
  return (
    <Dialog title="New embedding" onClose={onClose} footer={footer}>
      <form id={formId} class="stack" onSubmit={add.run}>
        <p>The cluster embeds all existing records in the background, and new ones with each write.</p>
        <Field label="Vector name">
          <Input required autofocus value={name} onValue={setName} />
        </Field>
        <Field label="Model" hint="The first use of a local model can wait for its download.">
          <Select options={models} value={model} onValue={setModel} />
        </Field>
        <Field label="Text fields" hint="Separated by commas.">
          <Input required placeholder="title, body" value={fields} onValue={setFields} />
        </Field>
        <ErrorNotice error={add.error} />
      </form>
    </Dialog>
  );
}
