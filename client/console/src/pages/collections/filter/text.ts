// Writes filters as text, and locates the server's errors in them. Only the server parses filters.

import { FlotillaError, stringifyJson } from "flotilla-db";

/** Offsets in UTF-16 code units; `end` is exclusive. */
export interface Span {
  start: number;
  end: number;
}

export interface Token extends Span {
  kind: "text" | "number" | "word" | "symbol";
  text: string;
}

const KEYWORD = /^(and|between|exists|false|in|is|key|not|null|or|true)$/i;
const TOKEN =
  /("(?:[^"\\]|\\.)*"?|'(?:[^'\\]|\\.)*'?)|(-?\d[\w.+-]*)|((?:[\p{Alphabetic}\p{N}_.-]|`[^`]*`?)+)|[!<>=~*&|]+|\S/gu;

/** Also accepts incomplete filters, such as a text without its closing quote. */
export function tokenize(filter: string): Token[] {
  return Array.from(filter.matchAll(TOKEN), (match) => ({
    kind: (["text", "number", "word"] as const).find((_, group) => match[group + 1]) ?? "symbol",
    text: match[0],
    start: match.index,
    end: match.index + match[0].length,
  }));
}

export function quoteField(path: string): string {
  const isPlain = /^[\p{L}_][\p{L}\p{N}_.-]*$/u.test(path) && !KEYWORD.test(path);
  return isPlain ? path : `\`${path.replaceAll("`", "``")}\``;
}

export function unquoteField(text: string): string {
  return text.replace(/`((?:[^`]|``)*)`?/g, (_, name: string) => name.replaceAll("``", "`"));
}

/** Returns a text, a number or a boolean in the notation of filters. */
export function literal(value: unknown): string {
  if (typeof value !== "string") {
    return stringifyJson(value);
  }
  const escaped = value.replace(/["\\]/g, "\\$&");
  return `"${escaped.replace(/\p{Cc}/gu, (char) => `\\u{${char.charCodeAt(0).toString(16)}}`)}"`;
}

/** Returns parts that give an equivalent filter when they are joined with `and`. */
function conjuncts(filter: string): string[] {
  const parts = [];
  let start = 0;
  let depth = 0;
  for (const token of tokenize(filter)) {
    const word = token.text.toLowerCase();
    depth += Number(word === "(") - Number(word === ")");
    if (depth === 0 && word === "or") {
      return [`(${filter.trim()})`];
    }
    if (depth === 0 && word === "and") {
      parts.push(filter.slice(start, token.start));
      start = token.end;
    }
  }
  return [...parts, filter.slice(start)].map((part) => part.trim()).filter(Boolean);
}

export function hasCondition(filter: string, condition: string): boolean {
  return conjuncts(filter).includes(condition);
}

export function addCondition(filter: string, condition: string): string {
  return hasCondition(filter, condition)
    ? filter
    : [...conjuncts(filter), ...conjuncts(condition)].join(" and ");
}

export function toggleCondition(filter: string, condition: string): string {
  const others = conjuncts(filter).filter((part) => part !== condition);
  return hasCondition(filter, condition) ? others.join(" and ") : addCondition(filter, condition);
}

export function isFilterError(error: unknown): boolean {
  return error instanceof FlotillaError && /(^|\.)filter($|[.[])/.test(error.field ?? "");
}

/** Returns the message of a filter error, and the token at its column or the field that it names. */
export function locateError(filter: string, error: FlotillaError): { message: string; span?: Span } {
  const tokens = tokenize(filter);
  const problem = error.message.replace(`${error.field}: `, "");
  const column = /^column (\d+): /.exec(problem);
  if (column) {
    // The server counts Unicode code points, from 1.
    const start = [...filter].slice(0, Number(column[1]) - 1).join("").length;
    const end = tokens.find((token) => token.end > start)?.end ?? start;
    return { message: problem.replace("column", "Column"), span: { start, end } };
  }
  const [field] = tokens
    .filter(
      ({ kind, text }) => kind === "word" && `${error.field}.`.includes(`filter.${unquoteField(text)}.`),
    )
    .sort((a, b) => b.text.length - a.text.length);
  return { message: field ? `${field.text}: ${problem}` : problem, span: field };
}
