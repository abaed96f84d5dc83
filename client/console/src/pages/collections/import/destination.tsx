// The choice of the collection that receives an import, and of its model.

import { FlotillaError, type v1 } from "flotilla-db";
import { useState } from "preact/hooks";

import { client, RERANKER, useCall, useDebounced, useLoad, useParam } from "../../../app";
import { Input, Prose, Select } from "../../../ui";

/** Returns null if the collection does not exist. */
async function findCollection(name: string, signal: AbortSignal): Promise<v1.CollectionSpec | null> {
  try {
    return (await client().collection(name).info({ signal })).collection!.spec!;
  } catch (error) {
    if (error instanceof FlotillaError && error.code === "not_found") {
      return null;
    }
    throw error;
  }
}

/** Letters lose their accents, and other characters become underscores. */
function collectionName(text: string): string {
  const plain = text.replaceAll("ß", "ss").normalize("NFKD").replace(/\p{M}/gu, "");
  // Two files with names in another script must not share a collection.
  const hash = [...text].reduce((sum, letter) => (sum * 31 + letter.codePointAt(0)!) % 1_000_000, 0);
  return (
    plain
      .replace(/[^\w-]+/g, "_")
      .replace(/^[_-]+|_+$/g, "")
      .slice(0, 60) || `table_${hash}`
  );
}

/** With `prefersModel`, a new collection gets the first embedding model, unless the user changes it. */
export function useDestination(defaultName: string, prefersModel: boolean) {
  const [initialName, rememberName] = useParam("collection", collectionName(defaultName));
  const [typedName, setTypedName] = useState(initialName);
  const name = useDebounced(typedName.trim(), 200);
  const target = useLoad((signal) => findCollection(name, signal), [name], { enabled: name !== "" });
  const similar = useCall("collections/list", { name_contains: name, limit: 20 }, { keepData: true });
  const allowed = useCall("collections/list_models");
  const models = allowed.data?.models.map((model) => model.name) ?? [];
  const [chosenModel, setModel] = useState<string>();
  const existing = target.data ?? undefined;
  const model = chosenModel ?? (prefersModel ? models.find((each) => !RERANKER.test(each)) : "") ?? "";
  // A slash follows the name of a tenant.
  const isInvalid = /^\.|[^\w./-]/.test(name);
  const isChecked =
    !isInvalid &&
    target.data !== undefined &&
    name === typedName.trim() &&
    Boolean(allowed.data || allowed.error);
  const modelHint =
    allowed.data?.models.length === 0
      ? "To search by meaning, start the server with `--model`."
      : "A model lets you search by meaning.";
  const controls = (
    <>
      <Input
        label="Collection"
        hint={isChecked ? `${existing ? "An existing" : "A new"} collection.` : "A new or an existing name."}
        error={isInvalid && "Use only A-Z, a-z, 0-9, _, - and dots, and no dot at the start."}
        suggestions={similar.data?.collections.map(({ spec }) => spec!.name)}
        value={typedName}
        onValue={setTypedName}
        onBlur={() => rememberName(typedName)}
      />
      {!existing && (
        <Select
          label="Model"
          hint={<Prose text={modelHint} />}
          options={[{ value: "", label: "None" }, ...models]}
          value={model}
          onValue={setModel}
        />
      )}
    </>
  );

  async function create(spec: v1.CollectionSpecInput) {
    await client().createCollection(name, spec);
  }

  return { name, existing, model: existing ? "" : model, isChecked, target, controls, create };
}
