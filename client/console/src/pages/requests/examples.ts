// Requests to start from, with the names of one collection. None of them deletes or replaces data.

import type { Method, RequestOf, v1 } from "flotilla-db";

import { derivedVectors, textFields } from "../collections/schema";
import { prettyJson } from "../collections/values";

export interface Draft {
  method: string;
  body: string;
}

function draft<M extends Method>(method: M, request: RequestOf<M>): Draft {
  return { method, body: prettyJson(request) };
}

/** Returns the requests by their titles. */
export function examples(spec?: v1.CollectionSpec): Record<string, Draft> {
  return {
    "List collections": draft("collections/list", { limit: 20 }),
    ...(spec && collectionExamples(spec)),
    "Create a collection": draft("collections/create", {
      spec: { name: "example", fields: { text: "text" } },
    }),
    "List models": draft("collections/list_models", {}),
    "Summarize the cluster": draft("cluster/summary", {}),
  };
}

function collectionExamples(spec: v1.CollectionSpec): Record<string, Draft> {
  const collection = spec.name;
  const [textField] = textFields(spec);
  const [vector_name] = derivedVectors(spec);
  const field = Object.keys(spec.fields).find((path) => spec.fields[path] === "keyword") ?? "category";
  const payload = { [textField ?? "text"]: "The disk is full" };
  return {
    "Describe the collection": draft("collections/get", { name: collection }),
    "Read records": draft("records/scan", { collection, limit: 3, with_payload: true }),
    "Count with a filter": draft("records/count", { collection, filter: { exists: { field } } }),
    "Count by value": draft("records/aggregate", {
      collection,
      aggregations: { values: { field, terms: { size: 10 } } },
    }),
    ...(vector_name && {
      "Search by meaning": draft("search/search", {
        collection,
        vector_name,
        near_text: "Why do uploads fail?",
        limit: 3,
      }),
    }),
    ...(textField && {
      "Search by words": draft("search/search", {
        collection,
        text: { query: "disk" },
        highlight: {},
        limit: 3,
      }),
    }),
    "Insert a record": draft("records/upsert", {
      collection,
      mode: "insert_only",
      records: [{ key: "example", payload }],
    }),
  };
}
