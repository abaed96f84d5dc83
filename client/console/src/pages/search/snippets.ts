// A request of `buildRequest` as a complete program. Programs read the API key from the environment.

import type { v1 } from "flotilla-db";

export interface Server {
  url: string;
  requiresKey: boolean;
}

const LINE_CHARS = 72;

function shellWord(text: string): string {
  if (/^[\w.:/-]+$/.test(text)) {
    return text;
  }
  // A terminal would execute a pasted control character.
  const escaped = (control: string) => `'$'${encodeURIComponent(control).replaceAll("%", "\\x")}''`;
  return `'${text.replaceAll("'", "'\\''").replace(/[^\P{Cc}\n]/gu, escaped)}'`;
}

/** Formats a value as source code. JSON strings are also valid in Python. */
function source(value: unknown, language: "json" | "python" | "typescript", indent = ""): string {
  if (value === true && language === "python") {
    return "True";
  }
  if (Array.isArray(value)) {
    return `[${value.map((item) => source(item, language, indent)).join(", ")}]`;
  }
  if (typeof value !== "object" || value === null) {
    return JSON.stringify(value);
  }
  const inner = indent + (language === "python" ? "    " : "  ");
  const members = Object.entries(value).map(
    ([name, member]) =>
      `${language === "typescript" ? name : `"${name}"`}: ${source(member, language, inner)}`,
  );
  const line = members.join(", ");
  if (line.length > LINE_CHARS) {
    return `{\n${inner}${members.join(`,\n${inner}`)}\n${indent}}`;
  }
  return line && language === "typescript" ? `{ ${line} }` : `{${line}}`;
}

function curl(request: v1.SearchRequest, server: Server): string {
  return [
    `curl ${shellWord(`${server.url}/v1/search/search`)}`,
    ...(server.requiresKey ? ['-H "authorization: Bearer $FLOTILLA_API_KEY"'] : []),
    "-H 'content-type: application/json'",
    `-d ${shellWord(source(request, "json"))}`,
  ].join(" \\\n  ");
}

function keywordArguments(values: object): string[] {
  const entries = Object.entries(values).filter(([, value]) => value !== undefined);
  return entries.map(([name, value]) => `${name}=${source(value, "python", "    ")}`);
}

function pythonSearch(request: v1.SearchRequest): string {
  const {
    collection,
    vector,
    near_text,
    text,
    fusion,
    rerank,
    highlight,
    with_payload: _,
    ...rest
  } = request;
  const lines = [];
  if (near_text || Array.isArray(vector)) {
    lines.push(source(near_text ?? vector, "python"));
  } else if (typeof vector === "object") {
    lines.push(`flotilla_db.SparseVector(${keywordArguments(vector).join(", ")})`);
  }
  if (text) {
    const { fields, ...options } = text;
    const weights = fields?.map(({ name, weight }) => `${JSON.stringify(name)}: ${weight}`).join(", ");
    const all = [...keywordArguments(options), ...(weights ? [`fields={${weights}}`] : [])];
    lines.push(`text=flotilla_db.Text(${all.join(", ")})`);
  }
  if (fusion) {
    lines.push(`fusion=flotilla_db.Fusion(${keywordArguments(fusion).join(", ")})`);
  }
  if (rerank) {
    lines.push(`rerank=flotilla_db.Reranker(${keywordArguments(rerank).join(", ")})`);
  }
  lines.push(...keywordArguments({ ...rest, highlight: highlight && true }));
  return `hits = db.collection(${JSON.stringify(collection)}).search(
    ${lines.join(",\n    ")},
)
for hit in hits:
    print(hit.key, hit.score)`;
}

function pythonCall(request: v1.SearchRequest): string {
  return `response = db.call("search/search", ${source(request, "python")})
for hit in response["hits"]:
    print(hit["record"]["key"], hit["score"])`;
}

function python(request: v1.SearchRequest, server: Server): string {
  const key = server.requiresKey ? ', api_key=os.environ["FLOTILLA_API_KEY"]' : "";
  // `Collection.search` has no argument for examples.
  const search = request.recommend ? pythonCall(request) : pythonSearch(request);
  return `${key && "import os\n"}import flotilla_db

db = flotilla_db.connect(${JSON.stringify(server.url)}${key})
${search}`;
}

function typescript(request: v1.SearchRequest, server: Server): string {
  const { collection, with_payload: _, ...rest } = request;
  const key = server.requiresKey ? ", { apiKey: process.env.FLOTILLA_API_KEY }" : "";
  return `import { connect } from "flotilla-db";

const db = connect(${JSON.stringify(server.url)}${key});
const { hits } = await db.collection(${JSON.stringify(collection)}).search(${source(rest, "typescript")});
for (const { record, score } of hits) {
  console.log(String(record.key), score);
}`;
}

function option(name: string, value: unknown): string {
  if (value === true) {
    return `--${name}`;
  }
  const text = String(value);
  return `--${name}${text.startsWith("-") ? "=" : " "}${shellWord(text)}`;
}

function command(request: v1.SearchRequest, server: Server): string {
  const { text, fusion, recommend } = request;
  const vector = request.vector ?? recommend?.positive?.at(-1)?.vector;
  const options = {
    to: server.url,
    collection: request.collection,
    vector: vector && JSON.stringify(vector),
    "near-text": request.near_text,
    positive: recommend?.positive?.map(({ key }) => key),
    negative: recommend?.negative?.map(({ key }) => key),
    "vector-name": request.vector_name,
    exact: request.exact,
    "target-recall": request.target_recall,
    text: text?.query,
    syntax: text?.syntax,
    "text-field": text?.fields?.map(({ name, weight }) => `${name}^${weight}`),
    "text-operator": text?.operator,
    fuzzy: text?.fuzzy_auto && "auto",
    fusion: fusion?.kind,
    "vector-weight": fusion?.vector_weight,
    "text-weight": fusion?.text_weight,
    rerank: request.rerank?.model,
    "rerank-query": request.rerank?.query,
    "order-by": request.order_by,
    descending: request.descending,
    filter: request.filter,
    limit: request.limit,
    "with-payload": request.with_payload,
  };
  const words = Object.entries(options).flatMap(([name, values]) =>
    [values].flat().flatMap((value) => (value === undefined ? [] : option(name, value))),
  );
  return ["flotilla search", ...words].join(" \\\n  ");
}

export const SNIPPETS = { curl, Python: python, TypeScript: typescript, Command: command };
export type SnippetLanguage = keyof typeof SNIPPETS;
