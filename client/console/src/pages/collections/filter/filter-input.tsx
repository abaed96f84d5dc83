// The input for a filter: a combobox as in the ARIA Authoring Practices, with the server's error below it.

import "./filter.css";

import type { FlotillaError, v1 } from "flotilla-db";
import { CornerDownLeft, ListFilter, X } from "lucide-preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";

import { client, useDebounced, useDraft, useLoad } from "../../../app";
import { IconButton, Prose, truncate } from "../../../ui";
import { type Fields, isNumber, own, valueAt } from "../values";
import { complete, type CompletionContext, completionContext, suggest } from "./completion";
import { isFilterError, locateError, quoteField } from "./text";

const VALUES_MAX = 50;
/** The characters on each side of an error. */
const EXCERPT_CHARS = 40;

interface FilterInputProps {
  spec: v1.CollectionSpec;
  /** The applied filter. */
  value: string;
  onApply(text: string): void;
  onInput?(draft: string): void;
  /** The error of the request with `value`. Errors that are not about the filter are ignored. */
  error?: unknown;
  label?: string;
  /** Default: the declared fields. */
  paths?: string[];
  /** Provide the values of fields without an index. */
  payloads?: Fields[];
}

export function FilterInput({
  spec,
  value,
  onApply,
  onInput,
  error,
  label = "Filter",
  paths,
  payloads = [],
}: FilterInputProps) {
  const id = useId();
  const input = useRef<HTMLInputElement>(null);
  const [draft, setDraft] = useDraft(label, value, value);
  // Absent while the list is closed.
  const [caret, setCaret] = useState<number>();
  // A text instead of an index, because values from the server can arrive after the selection.
  const [activeText, setActiveText] = useState<string>();

  const context = caret === undefined ? undefined : completionContext(draft, caret);
  const values = useValues(spec, payloads, context?.expects === "value" ? context : undefined);
  const suggestions = context
    ? suggest(context, { types: spec.fields, paths: paths ?? Object.keys(spec.fields), values })
    : [];
  const active = suggestions.findIndex(({ text }) => text === activeText);
  const isOpen = suggestions.length > 0;
  const hasError = isFilterError(error);
  useLayoutEffect(
    () => void document.getElementById(`${id}-${active}`)?.scrollIntoView({ block: "nearest" }),
    [active],
  );

  function suggestAt(position?: number | null) {
    setCaret(position ?? undefined);
    setActiveText(undefined);
  }

  function edit(text: string, position?: number | null) {
    setDraft(text);
    onInput?.(text);
    suggestAt(position);
  }

  function accept(text: string) {
    const result = complete(draft, context!, text);
    input.current!.value = result.text;
    input.current!.setSelectionRange(result.caret, result.caret);
    edit(result.text, result.caret);
  }

  function apply(text: string) {
    edit(text.trim());
    onApply(text.trim());
    input.current!.focus();
  }

  function onKeyDown(event: KeyboardEvent) {
    const { key } = event;
    if (event.isComposing) {
      return;
    }
    if (key === "ArrowDown" || key === "ArrowUp") {
      setCaret(input.current!.selectionStart ?? 0);
      setActiveText(
        suggestions.at(key === "ArrowUp" ? Math.max(active, 0) - 1 : (active + 1) % suggestions.length)?.text,
      );
    } else if (active >= 0 && (key === "Enter" || key === "Tab")) {
      accept(activeText!);
    } else if (key === "Enter") {
      apply(draft);
    } else {
      if (["Escape", "ArrowLeft", "ArrowRight", "Home", "End"].includes(key)) {
        suggestAt();
      }
      return;
    }
    event.preventDefault();
  }

  return (
    <div class="filter">
      <div class="filter-box">
        <ListFilter />
        <input
          ref={input}
          class="input mono"
          type="text"
          role="combobox"
          aria-label={label}
          aria-autocomplete="list"
          aria-expanded={isOpen}
          aria-controls={id}
          aria-activedescendant={active >= 0 ? `${id}-${active}` : undefined}
          aria-invalid={hasError}
          aria-describedby={hasError ? `${id}-error` : undefined}
          autocomplete="off"
          autocapitalize="off"
          spellcheck={false}
          placeholder={`Filter, such as ${exampleFilter(spec)}`}
          value={draft}
          onInput={({ currentTarget }) => edit(currentTarget.value, currentTarget.selectionStart)}
          onClick={({ currentTarget }) => suggestAt(currentTarget.selectionStart)}
          onBlur={() => suggestAt()}
          onKeyDown={onKeyDown}
        />
        {draft.trim() !== value.trim() ? (
          <IconButton small icon={CornerDownLeft} label="Apply" onClick={() => apply(draft)} />
        ) : (
          draft && <IconButton small icon={X} label="Clear" onClick={() => apply("")} />
        )}
      </div>
      {hasError && <FilterError id={`${id}-error`} filter={value} error={error as FlotillaError} />}
      <ul
        id={id}
        role="listbox"
        aria-label="Suggestions"
        tabIndex={-1}
        hidden={!isOpen}
        onMouseDown={(event) => event.preventDefault()}
      >
        {suggestions.map(({ text, hint }, index) => (
          <li
            key={text}
            id={`${id}-${index}`}
            role="option"
            aria-selected={index === active}
            onClick={() => accept(text)}
          >
            <span class="mono truncate">{text}</span> <span class="small muted">{hint}</span>
          </li>
        ))}
      </ul>
    </div>
  );
}

function exampleFilter({ fields }: v1.CollectionSpec): string {
  const path = Object.keys(fields).find((name) => fields[name] === "integer");
  return path ? `${quoteField(path)} >= 8` : "key in (1, 2)";
}

/** Returns the most frequent values of an indexed field, followed by the values in the payloads. */
function useValues(spec: v1.CollectionSpec, payloads: Fields[], context?: CompletionContext): unknown[] {
  const field = context?.field ?? "";
  const prefix = useDebounced(context?.prefix ?? "", 150);
  const frequent = useLoad(
    async (signal) => {
      // Prefixes use the index, whereas a pattern that ignores case tests each value.
      const spellings = [
        prefix,
        prefix.toLowerCase(),
        prefix.toUpperCase(),
        prefix.replace(/^./u, (first) => first.toUpperCase()),
      ];
      const filter = prefix
        ? { any: [...new Set(spellings)].map((prefix) => ({ prefix: { field, prefix } })) }
        : undefined;
      const { results } = await client()
        .collection(spec.name)
        .aggregate({ values: { field, terms: { size: VALUES_MAX } } }, { filter, signal });
      return { field, values: results.values.buckets?.buckets.map(({ value }) => value) ?? [] };
    },
    [spec.name, field, prefix],
    { enabled: own(spec.fields, field) === "keyword", keepData: true },
  ).data;
  const seen = payloads
    .flatMap((payload) => [valueAt(payload, field)].flat().slice(0, VALUES_MAX))
    .filter(
      (value) =>
        isNumber(value) || typeof value === "boolean" || (typeof value === "string" && value.length < 100),
    );
  return frequent?.field === field ? [...frequent.values, ...seen] : seen;
}

function FilterError({ id, filter, error }: { id: string; filter: string; error: FlotillaError }) {
  const { message, span } = locateError(filter, error);
  return (
    <div id={id} class="filter-error" role="alert">
      {span && (
        <p class="mono">
          {span.start > EXCERPT_CHARS && "…"}
          {filter.slice(Math.max(span.start - EXCERPT_CHARS, 0), span.start)}
          <mark>{truncate(filter.slice(span.start, span.end), EXCERPT_CHARS) || "\u00a0"}</mark>
          {truncate(filter.slice(span.end), EXCERPT_CHARS)}
        </p>
      )}
      <p class="field-error">
        <Prose text={message} />
      </p>
    </div>
  );
}
