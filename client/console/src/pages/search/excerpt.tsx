// The content of a hit: its texts, its passages with their sources, and its first other fields.

import type { Hit, Payload, v1 } from "flotilla-db";

import { plural, truncate } from "../../ui";
import { embeddedFields, textFields } from "../collections/schema";
import { addPaths, previewText, valueAt } from "../collections/values";
import { plainText, withoutHeadingSigns } from "./markdown";
import { MARKS, splitPassage } from "./response";

const TEXTS_MAX = 3;
const FIELDS_MAX = 6;
const PREVIEW_CHARS_MAX = 220;
const PASSAGE_CHARS_MAX = 4_000;
const MARKDOWN_FILE = /\.(md|mdx|markdown|ipynb)$/i;
/** The fields of a document that only identify its source. */
const SOURCE_FIELD = /^(file$|origin\.|ingest\.|preview$)/;
/** The lines of the stored text are not those of such a file. */
const CONVERTED_FILE = /\.(x?html?|docx|pptx|xlsx?|od[tsp]|epub|ipynb|eml|mbox|png|jpe?g|tiff?|webp)$/i;

export function Excerpt({ hit, spec }: { hit: Hit<Payload>; spec: v1.CollectionSpec }) {
  const { key, payload } = hit.record;
  const file = spec.annotations.part_delimiter && typeof payload.file === "string" ? payload.file : "";
  // In all other texts, each sign counts.
  const isConverted = CONVERTED_FILE.test(file) || /\.pdf$/i.test(file);
  const format = MARKDOWN_FILE.test(file) ? plainText : isConverted ? withoutHeadingSigns : String;
  const Text = format === String ? Marked : Struck;
  // The only passage of a short record would repeat its fields.
  const passages = file || hit.passages.some(({ end }) => end > PREVIEW_CHARS_MAX) ? hit.passages : [];
  const words = hit.highlights.flatMap(markedWords);
  const [best, ...further] = passages.map((passage) => ({
    source: describeSource({ ...passage, heading: format(passage.heading) }, file, key),
    text: markWords(format(truncate(withoutHeading(passage), PASSAGE_CHARS_MAX)), words),
  }));

  const exists = (path: string) => valueAt(payload, path) != null;
  const searched = [...textFields(spec), ...embeddedFields(spec)];
  const textPaths = [...new Set([...hit.highlight_fields, ...searched.filter(exists)])].slice(0, TEXTS_MAX);
  const texts = textPaths.flatMap((path) => {
    const highlight = hit.highlights[hit.highlight_fields.indexOf(path)];
    const text = highlight ?? previewText(valueAt(payload, path), PASSAGE_CHARS_MAX);
    if (best && embeddedFields(spec).includes(path)) {
      const isReplacedByPassage = highlight
        ? markedWords(highlight).every((word) => markedWords(best.text).includes(word))
        : text.length > PREVIEW_CHARS_MAX || passages[0]!.text.includes(text.trim());
      if (isReplacedByPassage) {
        return [];
      }
    }
    return { path, text: highlight ? format(text) : truncate(format(text), PREVIEW_CHARS_MAX) };
  });
  // The shortest text is usually a title.
  texts.sort((a, b) => a.text.length - b.text.length);
  const others = addPaths(Object.keys(spec.fields), [payload]).filter(
    (path) => !textPaths.includes(path) && exists(path) && !(file && SOURCE_FIELD.test(path)),
  );
  return (
    <>
      {texts.map(({ path, text }) => (
        <p class="search-passage" title={path}>
          <Text text={text} />
        </p>
      ))}
      {best && (
        <div class="search-quote">
          <p class="small muted">{best.source}</p>
          <blockquote>
            <Text text={best.text} />
          </blockquote>
        </div>
      )}
      {further.map(({ source, text }) => (
        <details class="search-quote">
          <summary class="small muted">{source || "Another passage"}</summary>
          <blockquote>
            <Text text={text} />
          </blockquote>
        </details>
      ))}
      <p class="search-fields small">
        {others.slice(0, FIELDS_MAX).map((path) => (
          <span>
            <span class="muted">{truncate(path, 40)}</span> {previewText(valueAt(payload, path), 60)}
          </span>
        ))}
        {others.length > FIELDS_MAX && (
          <span class="muted">{plural(others.length - FIELDS_MAX, "more field")}</span>
        )}
      </p>
    </>
  );
}

function Struck({ text }: { text: string }) {
  const parts = text.split(/~~(?=\S)(.+?)(?<=\S)~~/s).map((part) => <Marked text={part} />);
  return parts.map((part, index) => (index % 2 ? <del>{part}</del> : part));
}

function Marked({ text }: { text: string }) {
  return splitPassage(text).map((part, index) => (index % 2 ? <mark>{part}</mark> : part));
}

function markedWords(text: string): string[] {
  return splitPassage(text)
    .filter((_, index) => index % 2)
    .map((word) => word.toLowerCase());
}

function markWords(text: string, words: string[]): string {
  return text.replace(/[\p{L}\p{M}\p{N}]+/gu, (word) =>
    words.includes(word.toLowerCase()) ? MARKS.before + word + MARKS.after : word,
  );
}

/** The source of a passage already contains its heading. */
function withoutHeading({ text, heading }: v1.Passage): string {
  return text.replace(/^#+ (.*)\n+/, (line, title) => (title === heading ? "" : line));
}

/** Omits a file that equals the key, which the hit already shows. */
function describeSource({ heading, page, line }: v1.Passage, file: string, key: v1.Key): string {
  const parts = [
    file !== key && truncate(file, 200),
    truncate(heading, 200),
    page ? `page ${page}` : !CONVERTED_FILE.test(file) && `line ${line}`,
  ];
  return parts.filter(Boolean).join(" · ");
}
