// Divides the points of a map into the groups of its legend, by the values of a field.

import type { v1 } from "flotilla-db";

import { formatCount } from "../../ui/format";
import { previewText } from "../collections/values";

export const CATEGORIES_MAX = 9;
const RANGES_MAX = 6;
const LABEL_CHARS_MAX = 200;

/** A category, a number, or no value. A datetime is a number of milliseconds. */
export type PointValue = string | number | undefined;

export interface Group {
  label: string;
  color: string;
  /** Indexes into the sample. */
  points: number[];
  /** The group of the rare values or of the missing ones, which the map draws below the others. */
  isRest?: boolean;
}

/** Uses the first element of a list. */
export function pointValue(field: unknown, type?: v1.FieldType): PointValue {
  const value = Array.isArray(field) ? field[0] : field;
  if (value == null) {
    return undefined;
  }
  if (type === "datetime") {
    // The server reads a time without a zone as UTC, and four digits as a year.
    const text = String(value).replace(/[ T]([\d:.]+)$/, "T$1Z");
    const ms = typeof value === "number" && text.length !== 4 ? value : Date.parse(text);
    return Number.isNaN(new Date(ms).getTime()) ? undefined : ms;
  }
  return typeof value === "number" ? value : previewText(value, LABEL_CHARS_MAX);
}

export function formatValue(value: PointValue, type?: v1.FieldType): string {
  if (typeof value !== "number") {
    return value ?? "No value";
  }
  if (type === "datetime") {
    return new Date(value)
      .toISOString()
      .replace(/(T00:00)?:\d\d\.\d+Z/, "")
      .replace("T", " ");
  }
  return String(Number.isInteger(value) ? value : Number(value.toPrecision(6)));
}

/** Numbers form ranges with about equally many points, so that outliers do not use up the colors. */
function ranges(entries: [number, number[]][], type?: v1.FieldType): Group[] {
  const bins: { min: number; max: number; points: number[] }[] = [];
  let remaining = entries.reduce((sum, [, points]) => sum + points.length, 0);
  let capacity = 0;
  for (const [value, points] of entries.sort(([a], [b]) => a - b)) {
    if (points.length > capacity || entries.length <= RANGES_MAX) {
      capacity = Math.ceil(remaining / (RANGES_MAX - bins.length));
      bins.push({ min: value, max: value, points: [] });
    }
    const bin = bins.at(-1)!;
    bin.max = value;
    bin.points.push(...points);
    capacity -= points.length;
    remaining -= points.length;
  }
  return bins.map(({ min, max, points }, index) => ({
    label: [...new Set([min, max])].map((value) => formatValue(value, type)).join(" to "),
    color: `var(--ramp-${Math.round((index * (RANGES_MAX - 1)) / (bins.length - 1 || 1))})`,
    points,
  }));
}

function categories(entries: [PointValue, number[]][]): Group[] {
  const all = entries.map(([value, points]) => ({ label: String(value), points }));
  all.sort((a, b) => b.points.length - a.points.length || (a.label < b.label ? -1 : 1));
  const rest = all.splice(CATEGORIES_MAX);
  const label = rest.length === 1 ? rest[0]!.label : `${formatCount(rest.length)} other values`;
  return [
    ...all.map((group, index) => ({ ...group, color: `var(--category-${index})` })),
    { label, color: "var(--category-9)", points: rest.flatMap(({ points }) => points), isRest: true },
  ];
}

export function groupPoints(values: PointValue[], type?: v1.FieldType): Group[] {
  const byValue = new Map<PointValue, number[]>(values.map((value) => [value, []]));
  values.forEach((value, point) => byValue.get(value)!.push(point));
  const missing = byValue.get(undefined) ?? [];
  byValue.delete(undefined);
  const entries = [...byValue];
  const isNumeric = entries.every((entry): entry is [number, number[]] => typeof entry[0] === "number");
  return [
    ...(isNumeric ? ranges(entries, type) : categories(entries)),
    { label: formatValue(undefined), color: "var(--border-strong)", points: missing, isRest: true },
  ].filter(({ points }) => points.length > 0);
}
