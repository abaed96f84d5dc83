// Converts the response of a search to its typed result.

import type * as v1 from "./generated/messages.js";
import type { Hit, Payload, SearchResult } from "./types.js";

const INSPECT = Symbol.for("nodejs.util.inspect.custom");
const SHOWN_CHARS_MAX = 200;

export function searchResult<P>(response: v1.SearchResponse): SearchResult<P> {
  for (const hit of [response, ...response.groups].flatMap(({ hits }) => hits)) {
    // JSON contains an infinite score as text.
    for (const scored of [hit, ...hit.passages]) {
      scored.score = Number(scored.score);
    }
    if (hit.passages.some(({ end, page, heading }) => end > SHOWN_CHARS_MAX || page || heading)) {
      Object.defineProperty(hit, INSPECT, { value: citation });
    }
  }
  return response as SearchResult<P>;
}

/** `console.log` of Node.js shows this line instead of a whole document. */
function citation(this: Hit<Payload>): string {
  const { text = "", page, heading } = this.passages[0] ?? {};
  const source = [String(this.record.payload.file ?? this.record.key), page && `page ${page}`, heading];
  const chars = [...text.replace(/\s+/g, " ")];
  const shown = chars.length > SHOWN_CHARS_MAX ? [...chars.slice(0, SHOWN_CHARS_MAX - 1), "…"] : chars;
  return `[Hit ${this.score.toFixed(3)} ${source.filter(Boolean).join(", ")}: ${shown.join("")}]`;
}
