import type { v1 } from "flotilla-db";
import { Plus, X } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

import { client, collectionHref, navigate, useAction, useModels } from "../../app";
import { ActionDialog, binder, Button, IconButton, Input, Select, sentence, toast } from "../../ui";
import { toEmbedding } from "./schema";

export const FIELD_TYPES: v1.FieldType[] = [
  "keyword",
  "text",
  "integer",
  "float",
  "bool",
  "datetime",
  "uuid",
  "geo",
];
export const DISTANCES: v1.Distance[] = ["cosine", "dot", "euclidean", "manhattan"];
const NEW_FIELD = { name: "", type: "keyword" as v1.FieldType };
const NEW_VECTOR = { name: "default", dims: "384", distance: "cosine" as v1.Distance };
const NEW_EMBEDDING = { name: "default", model: "", fields: "text" };

export function CreateDialog({ onClose }: { onClose(): void }) {
  const [name, setName] = useState("");
  const [fields, setFields] = useState<(typeof NEW_FIELD)[]>([]);
  const [vectors, setVectors] = useState<(typeof NEW_VECTOR)[]>([]);
  const [embeddings, setEmbeddings] = useState<(typeof NEW_EMBEDDING)[]>([]);
  const models = useModels();
  const [partitions, setPartitions] = useState("");
  const [replicas, setReplicas] = useState("0");
  const create = useAction(async () => {
    const spec = {
      name: name.trim(),
      fields: byName(fields, ({ type }) => type),
      vectors: byName([...embeddings, ...vectors], (vector) =>
        "model" in vector
          ? { embedding: toEmbedding(vector.model, vector.fields) }
          : { dims: Number(vector.dims), distance: vector.distance },
      ),
      partitions: Number(partitions),
      replication_factor: Number(replicas),
    };
    const { warnings } = await client().call("collections/create", { spec });
    toast([`Created ${spec.name}.`, ...warnings.map(sentence)].join(" "));
    navigate(collectionHref(spec.name));
  });
  return (
    <ActionDialog title="New collection" verb="Create" action={create} onClose={onClose}>
      <Input
        label="Name"
        hint="Letters, digits, _, - and dots."
        required
        autofocus
        value={name}
        onValue={setName}
      />
      {models[0] && (
        <Declarations
          noun="embedding"
          title="Embeddings"
          hint="Vectors that the server derives from text."
          blank={{ ...NEW_EMBEDDING, model: models[0] }}
          items={embeddings}
          onItems={setEmbeddings}
        >
          {(bind) => (
            <>
              <Input label="Vector name" required {...bind("name")} />
              <Select label="Model" options={models} {...bind("model")} />
              <Input label="Text fields" required placeholder="title, body" {...bind("fields")} />
            </>
          )}
        </Declarations>
      )}
      <Declarations
        noun="vector"
        title="Vectors"
        hint="For search by similarity."
        blank={NEW_VECTOR}
        items={vectors}
        onItems={setVectors}
      >
        {(bind) => (
          <>
            <Input label="Vector name" required {...bind("name")} />
            <Input label="Dimensions" required type="number" min={1} {...bind("dims")} />
            <Select label="Distance" options={DISTANCES} {...bind("distance")} />
          </>
        )}
      </Declarations>
      <Declarations
        noun="field"
        title="Indexed fields"
        hint="Records can also have other fields."
        blank={NEW_FIELD}
        items={fields}
        onItems={setFields}
      >
        {(bind) => (
          <>
            <Input label="Field name" required {...bind("name")} />
            <Select label="Type" options={FIELD_TYPES} {...bind("type")} />
          </>
        )}
      </Declarations>
      <div class="collections-fields">
        <Input
          label="Partitions"
          type="number"
          min={1}
          placeholder="Automatic"
          value={partitions}
          onValue={setPartitions}
        />
        <Select
          label="Replicas"
          options={[{ value: "0", label: "Automatic" }, "1", "2", "3", "5"]}
          value={replicas}
          onValue={setReplicas}
        />
      </div>
    </ActionDialog>
  );
}

function byName<T extends { name: string }, V>(items: T[], toValue: (item: T) => V): Record<string, V> {
  const repeated = items.find((item) => item !== items.find(({ name }) => name === item.name));
  if (repeated) {
    throw new Error(`The name "${repeated.name}" occurs twice.`);
  }
  return Object.fromEntries(items.map((item) => [item.name, toValue(item)]));
}

interface DeclarationsProps<T> {
  noun: string;
  title: string;
  hint: string;
  blank: T;
  items: T[];
  onItems(items: T[]): void;
  children(bind: ReturnType<typeof binder<T>>): ComponentChildren;
}

function Declarations<T>({ noun, title, hint, blank, items, onItems, children }: DeclarationsProps<T>) {
  return (
    <div class="stack-tight">
      <div class="row">
        <div class="grow">
          <h3>{title}</h3>
          <p class="muted small">{hint}</p>
        </div>
        <Button small icon={Plus} onClick={() => onItems([...items, { ...blank }])}>
          Add {noun}
        </Button>
      </div>
      {items.map((item, index) => (
        <div class="collections-fields" key={index}>
          {children(binder(item, (changed) => onItems(items.with(index, changed))))}
          <IconButton
            icon={X}
            label={`Remove ${noun} ${index + 1}`}
            onClick={() => onItems(items.toSpliced(index, 1))}
          />
        </div>
      ))}
    </div>
  );
}
