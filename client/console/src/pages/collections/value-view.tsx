// Shows values of any size. Only open parts become elements, and no content is markup.

import { useMemo, useState } from "preact/hooks";

import { Button, classes, formatCount, Input, plural, truncate } from "../../ui";
import { type Fields, isMap, isPicture, previewText } from "./values";

const ENTRIES_STEP = 100;
const TEXT_CHARS_FIRST = 1_000;
const TEXT_CHARS_STEP = 50_000;

export function Picture({ url, size }: { url: string; size: number }) {
  return (
    <img
      src={url}
      alt="Picture"
      style={{ display: "block", maxWidth: `min(100%, ${2 * size}px)`, maxHeight: `${size}px` }}
    />
  );
}

export function ValuePreview({ value }: { value: unknown }) {
  const text = useMemo(() => previewText(value), [value]);
  if (isPicture(value)) {
    return <Picture url={value} size={40} />;
  }
  return (
    <bdi
      class={classes("value-preview truncate", (value === null || value === "") && "muted")}
      title={text.length > 40 ? text : undefined}
    >
      {text}
    </bdi>
  );
}

export function ValueTree({ value }: { value: unknown }) {
  if (isPicture(value)) {
    return <Picture url={value} size={320} />;
  }
  if (isMap(value) || Array.isArray(value)) {
    return <Entries value={value as Fields} />;
  }
  return typeof value === "string" && value !== "" ? (
    <LongText text={value} />
  ) : (
    <span class="value-literal mono">{previewText(value)}</span>
  );
}

function Entries({ value }: { value: Fields }) {
  const [limit, setLimit] = useState(ENTRIES_STEP);
  const [query, setQuery] = useState("");
  const allNames = useMemo(() => Object.keys(value), [value]);
  const names = query
    ? allNames.filter((name) => name.toLowerCase().includes(query.toLowerCase()))
    : allNames;
  return (
    <div class="stack-tight">
      {isMap(value) && (query || allNames.length > ENTRIES_STEP) && (
        <Input
          aria-label="Find a field"
          placeholder={`Find among ${plural(allNames.length, "field")}`}
          value={query}
          onValue={setQuery}
        />
      )}
      {names.length === 0 ? (
        <p class="muted small">No values.</p>
      ) : (
        <dl class="value-tree">
          {names.slice(0, limit).map((name) => (
            <div key={name}>
              <dt>{truncate(name, 255) || '""'}</dt>
              <dd>
                <Entry value={value[name]} />
              </dd>
            </div>
          ))}
        </dl>
      )}
      {names.length > limit && (
        <Button small onClick={() => setLimit(limit + ENTRIES_STEP)}>
          Show more ({formatCount(names.length - limit)} left)
        </Button>
      )}
    </div>
  );
}

function Entry({ value }: { value: unknown }) {
  const [isOpen, setOpen] = useState(false);
  if (!isMap(value) && !Array.isArray(value)) {
    return <ValueTree value={value} />;
  }
  return (
    <details onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary class="truncate">
        {Array.isArray(value) && value.length > 5 && (
          <span class="muted">{plural(value.length, "item")} </span>
        )}
        {previewText(value, 80)}
      </summary>
      {isOpen && <ValueTree value={value} />}
    </details>
  );
}

function LongText({ text }: { text: string }) {
  const [limit, setLimit] = useState(TEXT_CHARS_FIRST);
  return (
    <div class="stack-tight">
      <bdi class="value-text">{truncate(text, limit)}</bdi>
      {text.length > limit && (
        <Button small onClick={() => setLimit(limit + TEXT_CHARS_STEP)}>
          Show more ({formatCount(text.length - limit)} left)
        </Button>
      )}
    </div>
  );
}
