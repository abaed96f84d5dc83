// The search of a collection. The URL contains the submitted form, so a link repeats the search.

import "./search.css";

import type { v1 } from "flotilla-db";
import { Columns2, Image, Search, SlidersHorizontal } from "lucide-preact";
import { useLayoutEffect, useState } from "preact/hooks";

import { client, collectionHref, refresh, setParams, useDraft, useLoad, useParam } from "../../app";
import { Button, Card, EmptyCard, Notice, plural, toast } from "../../ui";
import { RecordDrawer } from "../collections/records/record-drawer";
import { derivedVectors, textFields, vectorNames } from "../collections/schema";
import { Picture } from "../collections/value-view";
import { isPicture } from "../collections/values";
import { type FormPart, QueryFields, SettingsFields } from "./form";
import {
  buildRequest,
  DEFAULT_SETTINGS,
  EMPTY_QUERY,
  InputError,
  type Query,
  type Settings,
} from "./request";
import { compareRanks, MARKS, type Ranks, ranksOf } from "./response";
import { type Outcome, Results } from "./results";

type Texts = Record<string, string>;

function withPrefix(prefix: string, texts: Texts): Texts {
  return Object.fromEntries(Object.entries(texts).map(([name, text]) => [prefix + name, text]));
}

/** The parameters of the URL with the names of `defaults`, and a draft that follows their changes. */
function useForm<T extends Texts>(defaults: T, prefix = "") {
  const applied = Object.fromEntries(
    Object.keys(defaults).map((name) => [name, useParam(prefix + name)[0]]),
  ) as T;
  const [draft, setDraft] = useDraft(prefix + Object.keys(defaults)[0], applied, JSON.stringify(applied));
  return { prefix, applied, draft, setDraft };
}

/** A `picture` is a data URL, and replaces the inputs of the query. */
function useSearch(
  spec: v1.CollectionSpec,
  query: Query,
  picture: string,
  settings: Settings,
  enabled = true,
) {
  const { name } = spec;
  async function search(signal: AbortSignal): Promise<Outcome | undefined> {
    const { filter, limit } = query;
    const request = picture
      ? buildRequest(
          name,
          spec,
          { ...EMPTY_QUERY, filter, limit, meaning: "data:image/jpeg;base64,…" },
          { ...settings, only: "", rerank: "" },
        )
      : buildRequest(name, spec, query, settings);
    if (!request) {
      return undefined;
    }
    const highlight = request.highlight && { ...MARKS, length: 220 };
    // A search by words has passages, with their pages and headings, only on request.
    const extras = request.text ? { passages: {}, with_suggestion: true } : picture && { near_text: picture };
    const result = await client()
      .collection(name)
      .search({ ...request, ...extras, highlight, explain: true, signal });
    return { request, result };
  }
  const load = useLoad(search, [JSON.stringify([name, query, settings]), picture], {
    enabled,
    keepData: true,
  });
  // Earlier hits must not appear as the result of a search that failed.
  return load.error || !enabled ? { ...load, data: undefined } : load;
}

/** The number of options that differ from their defaults. */
function countOptions(
  spec: v1.CollectionSpec,
  { unlike, vector }: Query,
  { using, ...settings }: Settings,
): number {
  return [unlike, vector, using !== vectorNames(spec)[0] && using, ...Object.values(settings)].filter(Boolean)
    .length;
}

export function SearchTab({ name, spec }: { name: string; spec: v1.CollectionSpec }) {
  const query = useForm(EMPTY_QUERY);
  const settingsA = useForm(DEFAULT_SETTINGS);
  const settingsB = useForm(DEFAULT_SETTINGS, "b.");
  const isComparing = useParam("compare")[0] !== "";
  const [record, setRecord] = useParam("record");
  const [picture, setPicture] = useState("");
  const { meaning, words, like, vector } = query.applied;
  useLayoutEffect(() => setPicture(""), [meaning, words, like, vector]);
  const a = useSearch(spec, query.applied, picture, settingsA.applied);
  const b = useSearch(spec, query.applied, picture, settingsB.applied, isComparing);
  const ranked = ({ result }: Outcome) => ranksOf(result.hits, spec.annotations.part_delimiter);
  const ranks = a.data && b.data && { a: ranked(a.data), b: ranked(b.data) };
  const [showsOptions, setShowsOptions] = useState(false);
  const optionCount = countOptions(spec, query.applied, settingsA.applied);
  // The marked input can be one of the options.
  const inputError = [a.error, b.error].find((error) => error instanceof InputError);
  useLayoutEffect(() => {
    if (optionCount > 0 || isComparing || inputError) {
      setShowsOptions(true);
    }
  }, [optionCount, isComparing, inputError]);

  function submit(changes: Texts) {
    setParams({ ...query.draft, ...settingsA.draft, ...withPrefix("b.", settingsB.draft), ...changes });
    refresh();
  }

  function formPart<T extends Texts>(part: ReturnType<typeof useForm<T>>, error?: Error): FormPart<T> {
    const edit = (changes: Partial<T>) => part.setDraft((draft) => ({ ...draft, ...changes }));
    return {
      ...part,
      spec,
      error,
      edit,
      submit(changes) {
        edit(changes);
        submit(withPrefix(part.prefix, changes as Texts));
      },
    };
  }

  function toggleComparison() {
    const settings = isComparing ? DEFAULT_SETTINGS : settingsA.draft;
    submit({ compare: isComparing ? "" : "1", ...withPrefix("b.", settings) });
  }

  if (textFields(spec).length + vectorNames(spec).length === 0) {
    return (
      <EmptyCard
        icon={Search}
        title="This collection has no text fields and no vectors"
        actions={<Button href={collectionHref(name)}>Filter the records</Button>}
      >
        A search needs one of them. Add a text field or an embedding in the tab Schema.
      </EmptyCard>
    );
  }
  return (
    <>
      <Card>
        <QueryFields
          {...formPart(query, a.error ?? b.error)}
          using={settingsA.draft.using}
          showsOptions={showsOptions}
        >
          {derivedVectors(spec).length > 0 && <PictureButton onPicture={setPicture} />}
          <Button
            icon={SlidersHorizontal}
            aria-expanded={showsOptions}
            onClick={() => setShowsOptions(!showsOptions)}
          >
            Options{optionCount > 0 && ` (${optionCount})`}
          </Button>
          <Button icon={Columns2} onClick={toggleComparison}>
            {isComparing ? "End comparison" : "Compare"}
          </Button>
          <Button type="submit" variant="primary" icon={Search}>
            Search
          </Button>
        </QueryFields>
      </Card>
      {picture && (
        <Notice
          title="The search uses this picture instead of the inputs above."
          actions={
            <Button small onClick={() => setPicture("")}>
              Remove picture
            </Button>
          }
        >
          <Picture url={picture} size={80} />
        </Notice>
      )}
      {ranks && <Overlap {...ranks} />}
      <div class="search-sides">
        <Results
          title={isComparing ? "Settings A" : "Results"}
          spec={spec}
          load={a}
          other={ranks && { name: "B", ranks: ranks.b }}
          onOpen={setRecord}
          onWords={(words) => submit({ words })}
        >
          {showsOptions && <SettingsFields {...formPart(settingsA, a.error)} query={query.applied} />}
        </Results>
        {isComparing && (
          <Results
            title="Settings B"
            spec={spec}
            load={b}
            other={ranks && { name: "A", ranks: ranks.a }}
            onOpen={setRecord}
            onWords={(words) => submit({ words })}
          >
            {showsOptions && <SettingsFields {...formPart(settingsB, b.error)} query={query.applied} />}
          </Results>
        )}
      </div>
      {record && <RecordDrawer spec={spec} recordKey={record} onClose={() => setRecord("")} />}
    </>
  );
}

function PictureButton({ onPicture }: { onPicture(url: string): void }) {
  function read(input: HTMLInputElement) {
    const reader = new FileReader();
    reader.onload = () =>
      isPicture(reader.result) ? onPicture(reader.result) : toast("Choose a JPEG, PNG or WebP file.");
    reader.onerror = () => toast("The browser cannot read the file.");
    reader.readAsDataURL(input.files![0]!);
    input.value = "";
  }
  return (
    <label class="button">
      <Image />
      Picture
      <input
        type="file"
        class="sr-only"
        accept="image/jpeg,image/png,image/webp"
        onChange={(event) => read(event.currentTarget)}
      />
    </label>
  );
}

function Overlap({ a, b }: { a: Ranks; b: Ranks }) {
  const { total, shared, moved } = compareRanks(a, b);
  return (
    <Notice tone="info">
      {shared === total && moved === 0
        ? "Both settings return the same hits in the same order."
        : `Both lists share ${shared} of ${plural(total, "hit")}${moved > 0 ? `, ${moved} of them at different ranks` : ""}.`}
    </Notice>
  );
}
