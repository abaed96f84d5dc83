import type { v1 } from "flotilla-db";
import { Plus, X } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useId, useState } from "preact/hooks";

import { client, collectionHref, navigate, useAction, useModels } from "../../app";
import { Button, Dialog, ErrorNotice, Field, IconButton, Input, Select, sentence, toast } from "../../ui";
import { toEmbedding } from "./embeddings";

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
  const formId = useId();
  const [name, setName] = useState("");
  const [fields, setFields] = useState<(typeof NEW_FIELD)[]>([]);
  const [vectors, setVectors] = useState<(typeof NEW_VECTOR)[]>([]);
  const [embeddings, setEmbeddings] = useState<(typeof NEW_EMBEDDING)[]>([]);
  const models = useModels();
  const [partitions, setPartitions] = useState("");
  const [replicas, setReplicas] = useState("0");
  const create = useAction(async (event: Event) => {
    event.preventDefault();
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
  const footer = (
    <>
      <Button onClick={onClose}>Cancel</Button>
      <Button type="submit" form={formId} variant="primary" busy={create.isRunning}>
        Create
      </Button>
    </>
  );
  return (
    <Dialog title="New collection" onClose={onClose} footer={footer}>
      <form id={formId} class="stack" onSubmit={create.run}>
        <Field label="Name" hint="Letters, digits, _, - and dots.">
          <Input required autofocus value={name} onValue={setName} />
        </Field>
        {models[0] && (
          <Declarations
            noun="embedding"
            title="Embeddings"
            hint="Vectors that the server derives from text."
            blank={{ ...NEW_EMBEDDING, model: models[0] }}
            items={embeddings}
            onItems={setEmbeddings}
          >
            {(embedding, change) => (
              <>
                <Field label="Vector name">
                  <Input required value={embedding.name} onValue={(name) => change({ name })} />
                </Field>
                <Field label="Model">
                  <Select options={models} value={embedding.model} onValue={(model) => change({ model })} />
                </Field>
                <Field label="Text fields">
                  <Input
                    required
                    placeholder="title, body"
                    value={embedding.fields}
                    onValue={(fields) => change({ fields })}
                  />
                </Field>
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
          {(vector, change) => (
            <>
              <Field label="Vector name">
                <Input required value={vector.name} onValue={(name) => change({ name })} />
              </Field>
              <Field label="Dimensions">
                <Input
                  required
                  type="number"
                  min={1}
                  value={vector.dims}
                  onValue={(dims) => change({ dims })}
                />
              </Field>
              <Field label="Distance">
                <Select
                  options={DISTANCES}
                  value={vector.distance}
                  onValue={(distance) => change({ distance })}
                />
              </Field>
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
          {(field, change) => (
            <>
              <Field label="Field name">
                <Input required value={field.name} onValue={(name) => change({ name })} />
              </Field>
              <Field label="Type">
                <Select options={FIELD_TYPES} value={field.type} onValue={(type) => change({ type })} />
              </Field>
            </>
          )}
        </Declarations>
        <div class="collections-fields">
          <Field label="Partitions">
            <Input type="number" min={1} placeholder="Automatic" value={partitions} onValue={setPartitions} />
          </Field>
          <Field label="Replicas">
            <Select
              options={[{ value: "0", label: "Automatic" }, "1", "2", "3", "5"]}
              value={replicas}
              onValue={setReplicas}
            />
          </Field>
        </div>
        <ErrorNotice error={create.error} />
      </form>
    </Dialog>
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
  children(item: T, change: (part: Partial<T>) => void): ComponentChildren;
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
          {children(item, (part) => onItems(items.with(index, { ...item, ...part })))}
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
