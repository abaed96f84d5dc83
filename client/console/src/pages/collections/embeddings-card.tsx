// The derived vectors of a collection, and the change of their models.

import type { v1 } from "flotilla-db";
import { Plus, Trash2 } from "lucide-preact";
import { useState } from "preact/hooks";

import { client, useAction, useModels, useRight } from "../../app";
import {
  ActionDialog,
  actionsColumn,
  Badge,
  Button,
  type Column,
  formatCount,
  IconButton,
  Input,
  Notice,
  plural,
  Progress,
  Prose,
  Select,
  sentence,
  TableCard,
  toast,
} from "../../ui";
import { DeleteDialog } from "./delete-dialog";
import { derivedVectors, embeddedFields, toEmbedding } from "./schema";
import { own } from "./values";

type EmbeddingRow = v1.Embedding & Partial<v1.EmbeddingStatus> & { name: string; kind: v1.VectorKind };

const COLUMNS: Column<EmbeddingRow>[] = [
  { header: "Vector", cell: ({ name }) => <span class="mono">{name}</span> },
  { header: "Progress", cell: (row) => <FillProgress {...row} /> },
  { header: "Model", cell: ({ model, identity }) => <span title={identity}>{model}</span> },
  { header: "Text fields", cell: ({ fields }) => <span class="mono">{fields.join(", ")}</span> },
  {
    header: "Long texts",
    wide: true,
    cell: ({ kind, max_tokens }) =>
      kind === "passages"
        ? "Split into passages"
        : `Truncated${max_tokens ? ` to ${plural(max_tokens, "token")}` : ""}`,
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
}

export function EmbeddingsCard({ spec, status }: SchemaProps & { status: v1.CollectionStatus }) {
  const models = useModels();
  const isAdmin = useRight("admin");
  const [isAdding, setAdding] = useState(false);
  const [dropped, setDropped] = useState("");
  const [changed, setChanged] = useState("");
  const canAdd = isAdmin && models.length > 0;
  const rows: EmbeddingRow[] = derivedVectors(spec).map((name) => ({
    ...spec.vectors[name]!.embedding!,
    ...own(status.embeddings, name),
    name,
    kind: spec.vectors[name]!.kind,
  }));
  const actions = actionsColumn<EmbeddingRow>(({ name, model, filling }) => (
    <div class="embedding-actions">
      {!filling && !own(spec.vectors, `${name}.next`) && models.some((other) => other !== model) && (
        <Button small aria-label={`Change model of ${name}`} onClick={() => setChanged(name)}>
          Change model
        </Button>
      )}
      <IconButton small icon={Trash2} label={`Delete the vector ${name}`} onClick={() => setDropped(name)} />
    </div>
  ));

  async function drop() {
    await client()
      .collection(spec.name)
      .update({ drop_vectors: [dropped] });
    toast(`Deleted the vector ${dropped}.`);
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
      <TableCard
        label="Embeddings"
        description="Vectors that the server derives from text, for searches by meaning."
        actions={
          canAdd && (
            <Button small icon={Plus} onClick={() => setAdding(true)}>
              Add embedding
            </Button>
          )
        }
        rows={rows}
        rowKey={({ name }) => name}
        columns={isAdmin ? [...COLUMNS, actions] : COLUMNS}
        empty="No vector is derived from text. An embedding lets you search by meaning."
      />
      {isAdding && <AddDialog spec={spec} models={models} onClose={() => setAdding(false)} />}
      {changed && (
        <ModelDialog
          name={changed}
          spec={spec}
          models={models}

          onClose={() => setChanged("")}
        />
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

interface DialogProps extends SchemaProps {
  models: string[];
  onClose(): void;
}

function ModelDialog({ name, spec, models, onClose }: DialogProps & { name: string }) {
  const others = models.filter((model) => model !== spec.vectors[name]?.embedding?.model);
  const [model, setModel] = useState(others[0]!);
  const change = useAction(async () => {
    await client()
      .collection(spec.name)
      .update({ add_vectors: { [name]: { embedding: { model, replaces: name } } } });
    onClose();
  });
  return (
    <ActionDialog title={`Change the model of ${name}`} verb="Change" action={change} onClose={onClose}>
      <p>
        The cluster embeds all records again as <code>{name}.next</code>, which then replaces{" "}
        <code>{name}</code>. Until then, searches use the current model, and deleting the new vector cancels
        the change.
      </p>
      <Select label="New model" autofocus options={others} value={model} onValue={setModel} />
    </ActionDialog>
  );
}

function AddDialog({ spec, models, onClose }: DialogProps) {
  const [name, setName] = useState("");
  const [model, setModel] = useState(models[0]!);
  const [fields, setFields] = useState(embeddedFields(spec).join(", "));
  const add = useAction(async () => {
    await client()
      .collection(spec.name)
      .update({ add_vectors: { [name.trim()]: { embedding: toEmbedding(model, fields) } } });
    onClose();
  });
  return (
    <ActionDialog title="New embedding" verb="Add" action={add} onClose={onClose}>
      <p>The cluster embeds all existing records in the background, and new ones with each write.</p>
      <Input label="Vector name" required autofocus value={name} onValue={setName} />
      <Select
        label="Model"
        hint="The first use of a local model can wait for its download."
        options={models}
        value={model}
        onValue={setModel}
      />
      <Input
        label="Text fields"
        hint="Separated by commas."
        required
        placeholder="title, body"
        value={fields}
        onValue={setFields}
      />
    </ActionDialog>
  );
}
