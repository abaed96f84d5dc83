// Determines which fields, operators or values can follow at the caret of a filter.

import type { v1 } from "flotilla-db";

import { own } from "../values";
import { literal, quoteField, type Span, type Token, tokenize, unquoteField } from "./text";

/** The span is the token that a suggestion replaces. */
export interface CompletionContext extends Span {
  expects: "field" | "operator" | "value" | "connective" | "nothing";
  /** The field of the present condition. */
  field: string;
  operator: string;
  /** The part of the token before the caret, without quotes. */
  prefix: string;
}

export interface Suggestion {
  text: string;
  hint: string;
}

const SUGGESTIONS_MAX = 50;
const EQUALITY = { "=": "equals", "!=": "does not equal" };
const LISTS = { "in (": "one of", "not in (": "none of" };
const ORDER = {
  ">": "greater than",
  ">=": "at least",
  "<": "less than",
  "<=": "at most",
  between: "a and b",
};
const PATTERNS = { "~": "pattern with * and ?", "~*": "pattern in any case", regex: "regular expression" };
const WORDS = { match: "all words", "match any": "any word", phrase: "adjacent words" };
const PRESENCE = { "is null": "has no value", "is not null": "has a value" };
const CONNECTIVES = { and: "both conditions", or: "either condition" };
const STARTS = {
  key: "key of the record",
  not: "negation",
  exists: "field has a value",
  "has_vector(": '"name"',
  "has_null(": "field",
  "value_count(": "field, min, max",
  "element(": "list, condition",
  "within(": "field, lat, lon, metres",
  "within_box(": "field, top, left, bottom, right",
};

export function completionContext(filter: string, caret: number): CompletionContext {
  const tokens = tokenize(filter);
  const current = tokens.find(
    ({ start, end, text }) => start < caret && caret <= end && !"(),".includes(text),
  );
  const start = current?.start ?? caret;
  const typed = filter.slice(start, caret);
  const isText = current?.kind === "text";
  // A text without its closing quote extends over the following conditions, which must remain.
  const isUnclosed = isText && tokens.some(({ kind, text }) => kind === "text" && !/^(.).*\1$/.test(text));
  return {
    ...stateAfter(tokens.filter(({ end }) => end <= start)),
    start,
    end: isUnclosed ? caret : (current?.end ?? caret),
    prefix: isText ? typed.slice(1).replace(/\\(.)|["']$/g, "$1") : unquoteField(typed),
  };
}

function stateAfter(tokens: Token[]): Pick<CompletionContext, "expects" | "field" | "operator"> {
  let expects: CompletionContext["expects"] = "field";
  let field = "";
  let operator = "";
  for (const { kind, text } of tokens) {
    const word = text.toLowerCase();
    if (word === "and" && operator === "between") {
      expects = "value";
      operator = "<=";
    } else if (word === "and" || word === "or" || (word === "(" && operator !== "in")) {
      expects = "field";
      operator = "";
    } else if (word === ")") {
      expects = "connective";
    } else if (word === "(" || word === ",") {
      expects = operator === "in" ? "value" : "nothing";
    } else if (word === "exists") {
      operator = word;
    } else if (expects === "field") {
      // Skips the lower bound of `8 <= cpu < 64`.
      if (kind === "word" && word !== "not") {
        field = unquoteField(text);
        expects = operator === "exists" ? "connective" : "operator";
      }
    } else if (expects === "operator" && word !== "not") {
      operator = word;
      expects = word === "in" ? "nothing" : "value";
    } else if (expects === "value" && word !== "not" && word !== "any") {
      expects = operator === "in" ? "nothing" : "connective";
    }
  }
  return { expects, field, operator };
}

function operatorsOf(type: v1.FieldType | undefined): Record<string, string> {
  switch (type) {
    case "bool":
      return EQUALITY;
    case "geo":
      return {};
    case "keyword":
    case "uuid":
      return { ...EQUALITY, ...LISTS, ...PATTERNS };
    case "integer":
    case "float":
    case "datetime":
      return { ...EQUALITY, ...ORDER, ...LISTS };
    case "text":
    case "text_ignore_accents":
      return { ...WORDS, ...EQUALITY, ...PATTERNS };
    default:
      return { ...EQUALITY, ...ORDER, ...LISTS, ...PATTERNS, ...WORDS };
  }
}

export interface Vocabulary {
  types: Record<string, v1.FieldType>;
  /** Declared and undeclared fields. */
  paths: string[];
  /** Known values of the field of the context. */
  values: unknown[];
}

function candidates({ expects, field, operator }: CompletionContext, vocabulary: Vocabulary): Suggestion[] {
  const type = own(vocabulary.types, field);
  switch (expects) {
    case "field":
      return vocabulary.paths
        .map((path): Suggestion => ({
          text: quoteField(path),
          hint: own(vocabulary.types, path) ?? "undeclared",
        }))
        .concat(fromHints(STARTS));
    case "operator":
      return fromHints(
        field === "key" && !type ? { ...EQUALITY, ...LISTS } : { ...operatorsOf(type), ...PRESENCE },
      );
    case "value": {
      if (operator === "is") {
        return fromHints({ null: "" });
      }
      const values = type === "bool" ? [true, false] : vocabulary.values;
      return [...new Set(values.map(literal))].map((text) => ({ text, hint: "" }));
    }
    case "connective":
      return fromHints(CONNECTIVES);
    case "nothing":
      return [];
  }
}

function fromHints(hints: Record<string, string>): Suggestion[] {
  return Object.entries(hints).map(([text, hint]) => ({ text, hint }));
}

/** Returns the candidates that contain the prefix, the earliest occurrence first. */
export function suggest(context: CompletionContext, vocabulary: Vocabulary): Suggestion[] {
  const prefix = context.prefix.toLowerCase();
  return candidates(context, vocabulary)
    .map((suggestion) => ({ suggestion, position: suggestion.text.toLowerCase().indexOf(prefix) }))
    .filter(({ position }) => position >= 0)
    .sort((a, b) => a.position - b.position)
    .slice(0, SUGGESTIONS_MAX)
    .map(({ suggestion }) => suggestion);
}

export function complete(
  filter: string,
  context: CompletionContext,
  text: string,
): { text: string; caret: number } {
  const isInList = context.expects === "value" && context.operator === "in";
  const head = filter.slice(0, context.start).replace(/[^\s(]$/, "$& ") + text;
  const gap = isInList || text.endsWith("(") ? "" : " ";
  return { text: head + gap + filter.slice(context.end).trimStart(), caret: head.length + gap.length };
}
