// The controls of a search. Enter submits a text, and a choice submits itself.

import type { v1 } from "flotilla-db";
import { Shuffle } from "lucide-preact";
import type { ComponentChildren } from "preact";

import { client, useAction, useModels } from "../../app";
import { ErrorNotice, Form, IconButton, Input, Select } from "../../ui";
import { FilterInput } from "../collections/filter/filter-input";
import { derivedVectors, textFields, vectorNames } from "../collections/schema";
import { keyText } from "../collections/values";
import { InputError, LIMITS, type Query, type Settings, vectorExample } from "./request";

export interface FormPart<T> {
  spec: v1.CollectionSpec;
  applied: T;
  draft: T;
  error?: Error;
  edit(changes: Partial<T>): void;
  submit(changes: Partial<T>): void;
}

/** Pairs of a value and a label. */
type Choices = [string, string][];

const PARTS: Choices = [
  ["", "Words and vector"],
  ["words", "Only words"],
  ["vector", "Only vector"],
];
const OPERATORS: Choices = [
  ["", "Any word"],
  ["all", "All words"],
];
const TYPOS: Choices = [
  ["", "Exact spelling"],
  ["auto", "Tolerate typos"],
];
const RECALLS: Choices = [
  ["", "Default"],
  ["0.8", "80% recall"],
  ["0.9", "90% recall"],
  ["0.99", "99% recall"],
  ["exact", "Exact"],
];
const FUSIONS: Choices = [
  ["10", "10% words"],
  ["30", "30% words"],
  ["", "Default weights"],
  ["70", "70% words"],
  ["90", "90% words"],
  ["rrf", "By rank (RRF)"],
];

function withDefault(label: string, names: string[]): Choices {
  return ["", ...names].map((name) => [name, name || label]);
}

function controlsOf<T extends Record<string, string>>({ draft, error, edit, submit }: FormPart<T>) {
  const errorOf = (name: keyof T) => error instanceof InputError && error.input === name && error.message;
  return {
    text: (name: keyof T, label: string, placeholder: string) => (
      <Input
        fieldClass={`search-input-${String(name)}`}
        label={label}
        error={errorOf(name)}
        value={draft[name]}
        placeholder={placeholder}
        onValue={(value) => edit({ [name]: value } as Partial<T>)}
      />
    ),
    choice: (name: keyof T, label: string, choices: Choices) => (
      <Select<string>
        label={label}
        error={errorOf(name)}
        value={draft[name]!}
        options={choices.map(([value, label]) => ({ value, label }))}
        onValue={(value) => submit({ [name]: value } as Partial<T>)}
      />
    ),
  };
}

interface QueryFieldsProps extends FormPart<Query> {
  using: string;
  showsOptions: boolean;
  children: ComponentChildren;
}

export function QueryFields(props: QueryFieldsProps) {
  const { spec, applied, draft, error, edit, submit } = props;
  const { text } = controlsOf(props);
  const vector = spec.vectors[props.using] ? props.using : vectorNames(spec)[0];
  const pickExample = useAction(
    async () => {
      const { hits } = await client()
        .collection(spec.name)
        .search({ sample_seed: Date.now(), filter: { has_vector: { name: vector } }, limit: 1, fields: [] });
      if (!hits[0]) {
        throw new Error(`No record has the vector "${vector}".`);
      }
      submit({ like: keyText(hits[0].record.key) });
    },
    { isRead: true },
  );
  return (
    <Form class="search-form" role="search" onSubmit={() => submit({})}>
      <div class="search-inputs">
        {(derivedVectors(spec).length > 0 || applied.meaning !== "") &&
          text("meaning", "Meaning", "A question or a description")}
        {textFields(spec).length > 0 &&
          text("words", "Words", 'words, "a phrase", +required, -excluded, prefix*')}
        {vector && (
          <div class="search-like">
            {text("like", "Similar to records", "Keys, separated by commas")}
            <IconButton
              small
              icon={Shuffle}
              label="Use a random record"
              busy={pickExample.isRunning}
              onClick={() => pickExample.run()}
            />
          </div>
        )}
      </div>
      {vector && props.showsOptions && (
        <div class="search-inputs">
          {text("unlike", "Unlike records", "Keys, separated by commas")}
          {text("vector", "Query vector", vectorExample(spec.vectors[vector]!))}
        </div>
      )}
      <div class="search-actions">
        <FilterInput
          spec={spec}
          value={applied.filter}
          error={error}
          onInput={(filter) => edit({ filter })}
          onApply={(filter) => submit({ filter })}
        />
        <Select
          aria-label="Number of hits"
          value={draft.limit || "10"}
          options={LIMITS.map((value) => ({ value, label: `${value} hits` }))}
          onValue={(limit) => submit({ limit })}
        />
        {props.children}
      </div>
      <ErrorNotice error={pickExample.error} />
    </Form>
  );
}

/** Shows only the settings that affect the query. */
export function SettingsFields(props: FormPart<Settings> & { query: Query }) {
  const { spec, query } = props;
  const { only, using, rerank, sort } = props.draft;
  const { text, choice } = controlsOf(props);
  const hasWords = query.words !== "" && only !== "vector";
  const hasVector = query.meaning + query.like + query.vector !== "" && only !== "words";
  const hasMeaning = hasVector && query.meaning !== "";
  const names = hasMeaning ? derivedVectors(spec) : vectorNames(spec);
  const vectors = hasMeaning ? withDefault("Automatic", names) : withDefault(names[0] ?? "", names.slice(1));
  // The server does not report the kind of a model.
  const rerankers = useModels().filter(
    (model) => !Object.values(spec.vectors).some(({ embedding }) => embedding?.model === model),
  );
  const canRerank = !sort && (hasWords || hasMeaning) && (rerankers.length > 0 || rerank !== "");
  const orders = Object.keys(spec.fields)
    .filter((path) => !/^(text|geo)/.test(spec.fields[path]!))
    .flatMap((path): Choices => [
      [path, `${path}, ascending`],
      [`-${path}`, `${path}, descending`],
    ]);
  return (
    <Form class="search-settings" onSubmit={() => props.submit({})}>
      {((hasWords && hasVector) || only !== "") && choice("only", "Search by", PARTS)}
      {hasWords && hasVector && choice("fusion", "Fusion", FUSIONS)}
      {(names.length > 1 || using !== "") && choice("using", "Vector name", vectors)}
      {hasVector && choice("recall", "Accuracy", RECALLS)}
      {hasWords && text("fields", "Fields and weights", `All, or ${textFields(spec)[0] ?? "title"}^2, …`)}
      {hasWords && choice("operator", "Match", OPERATORS)}
      {hasWords && choice("typos", "Spelling", TYPOS)}
      {(hasWords || hasVector) &&
        orders.length > 0 &&
        choice("sort", "Sort by", [["", "Relevance"], ...orders])}
      {canRerank && choice("rerank", "Reranking", withDefault("None", rerankers))}
    </Form>
  );
}
