// Reads the rows of a CSV or JSON Lines file in chunks, so that memory does not depend on its size.

import { parseExactJson } from "flotilla-db";
import Papa from "papaparse";

import { isEscapedFormula } from "../formulas";
import { type Fields, isMap } from "../values";

const CHUNK_BYTES = 256 << 10;
const ROW_CHARS_MAX = 16 << 20;

export interface Dialect {
  format: "csv" | "jsonl";
  encoding: string;
  delimiter: string;
  decimalMark: string;
  newline: "\n" | "\r";
}

/** Has either `fields` or `error`. The fields of CSV are the cells by column name; an empty cell is null. */
export interface Row {
  /** The first line of the row in the file, from 1. */
  line: number;
  text: string;
  /** The share of the file that was read, 0 to 1. */
  progress: number;
  fields?: Fields;
  error?: string;
}

interface Piece {
  /** Includes the line break. */
  text: string;
  /** Absent for JSON, and for a row of CSV with invalid quotes. */
  cells?: string[];
}

export async function detectDialect(file: File): Promise<Dialect> {
  const bytes = new Uint8Array(await file.slice(0, CHUNK_BYTES).arrayBuffer());
  const encoding = detectEncoding(bytes);
  const head = new TextDecoder(encoding).decode(bytes);
  const isJson = /\.(jsonl?|ndjson)$/i.test(file.name) || /^\s*\{/.test(head);
  if (head.includes("\0") || (isJson && /^\s*\[/.test(head))) {
    throw new Error(
      "This file is neither CSV nor JSON Lines. The command flotilla import also reads JSON arrays, Parquet, vector files and compressed files.",
    );
  }
  const options = { preview: 100, skipEmptyLines: true, delimitersToGuess: [",", ";", "\t", "|"] };
  const { data, meta } = Papa.parse<string[]>(isJson ? "" : head, options);
  const [header = [], ...rows] = data;
  const hasDecimalCommas = header.some((_, column) =>
    provesDecimalCommas(rows.map((row) => row[column] ?? "")),
  );
  return {
    format: isJson ? "jsonl" : "csv",
    // One damaged byte in JSON must cause an error, instead of changing all other characters.
    encoding: isJson && encoding === "windows-1252" ? "utf-8" : encoding,
    delimiter: meta.delimiter,
    decimalMark: meta.delimiter !== "," && hasDecimalCommas ? "," : ".",
    newline: head.includes("\r") && !head.includes("\n") ? "\r" : "\n",
  };
}

/** Three digits after a comma can also be thousands, and a column with `1,2,3` contains lists. */
function provesDecimalCommas(cells: string[]): boolean {
  const withDigits = cells.filter((cell) => /\d/.test(cell));
  return (
    withDigits.every((cell) => /^-?[\d.]+(,\d+)?$/.test(cell)) &&
    withDigits.some((cell) => /,(\d\d?|\d{4,})$/.test(cell))
  );
}

/** Returns a sentence about the first cell whose value depends on the decimal mark by a factor of 1,000. */
export function describeAmbiguousNumber(rows: Row[], dialect: Dialect): string | undefined {
  if (dialect.format !== "csv" || dialect.delimiter === ",") {
    return undefined;
  }
  const cells = rows.flatMap((row) => Object.values(row.fields ?? {}).map(String));
  const cell = cells.find((cell) => /^-?[1-9]\d{0,2}\.\d{3}$/.test(cell));
  return (
    cell &&
    `As a number, ${cell} is read as ${Number(dialect.decimalMark === "," ? cell.replace(".", "") : cell)}.`
  );
}

function detectEncoding(bytes: Uint8Array): string {
  if (bytes[0] === 0xff && bytes[1] === 0xfe) {
    return "utf-16le";
  }
  try {
    new TextDecoder("utf-8", { fatal: true }).decode(bytes, { stream: true });
    return "utf-8";
  } catch {
    return "windows-1252";
  }
}

/** Skips empty rows. Throws if the rest of the file cannot be read. */
export async function* readRows(file: Blob, dialect: Dialect, chunkBytes = CHUNK_BYTES): AsyncGenerator<Row> {
  const decoder = new TextDecoder(dialect.encoding, { fatal: true });
  let header: string[] | undefined;
  let pending = "";
  let nextLine = 1;
  for (let offset = 0; offset < file.size; offset += chunkBytes) {
    const bytes = await file.slice(offset, offset + chunkBytes).arrayBuffer();
    const progress = Math.min((offset + chunkBytes) / file.size, 1);
    try {
      pending += decoder.decode(bytes, { stream: progress < 1 });
    } catch {
      throw new Error(
        `The file is not valid ${dialect.encoding} in line ${nextLine} or later. Choose another encoding.`,
      );
    }
    if (pending.length > ROW_CHARS_MAX) {
      throw new Error(
        `The row in line ${nextLine} has more than ${ROW_CHARS_MAX} characters. Check its quotes.`,
      );
    }
    const pieces = split(pending, dialect);
    // The last row can continue in the next chunk.
    pending = progress < 1 ? (pieces.pop()?.text ?? "") : "";
    for (const { text, cells } of pieces) {
      const row = { line: nextLine, text, progress };
      nextLine += text.split(dialect.newline).length - 1;
      if (text.trim() === "" || cells?.every((cell) => cell === "")) {
        continue;
      }
      if (dialect.format === "jsonl") {
        yield jsonRow(row);
      } else if (header) {
        yield csvRow(row, header, restoreFormulas(cells, text, header[0]));
      } else {
        header = columnNames(restoreFormulas(cells, text, cells?.[0]));
      }
    }
  }
}

/** Removes the apostrophe before a formula in quoted cells, and in all cells of an export. */
function restoreFormulas(cells: string[] | undefined, row: string, firstColumn?: string) {
  const isMarked = (cell: string) => firstColumn === "key" || row.includes(`"${cell.replaceAll('"', '""')}"`);
  return cells?.map((cell) => (isEscapedFormula(cell) && isMarked(cell) ? cell.slice(1) : cell));
}

function split(text: string, { format, delimiter, newline }: Dialect): Piece[] {
  if (format === "jsonl") {
    return text
      .split(newline)
      .map((line, index, lines) => ({ text: index < lines.length - 1 ? line + newline : line }));
  }
  const pieces: Piece[] = [];
  let start = 0;
  Papa.parse<string[]>(text, {
    delimiter,
    newline,
    step({ data, errors, meta }) {
      const row = text.slice(start, meta.cursor);
      start = meta.cursor;
      // Each line can end with LF or with CRLF.
      if (!/"\r?\n?$/.test(row) || data.at(-1)!.endsWith('"\r')) {
        data.push(data.pop()!.replace(/\r$/, ""));
      }
      pieces.push({ text: row, cells: errors.length > 0 ? undefined : data });
    },
  });
  return pieces;
}

function columnNames(cells: string[] | undefined): string[] {
  if (!cells) {
    throw new Error("The row with the column names has invalid quotes.");
  }
  const names = new Set<string>();
  for (const cell of cells) {
    const name = cell.trim().replace(/\.+$/, "") || `column_${names.size + 1}`;
    if (names.has(name)) {
      throw new Error(
        `The first row must contain different column names, but "${name.slice(0, 100)}" occurs twice.`,
      );
    }
    names.add(name);
  }
  return [...names];
}

function csvRow(row: Row, header: string[], cells: string[] | undefined): Row {
  if (!cells) {
    const lastLine = row.line + row.text.trimEnd().split(/\r\n?|\n/).length - 1;
    return { ...row, error: `invalid quotes; the row extends to line ${lastLine}` };
  }
  if (cells.length !== header.length) {
    return { ...row, error: `expected ${header.length} cells, got ${cells.length}` };
  }
  return { ...row, fields: Object.fromEntries(header.map((name, index) => [name, cells[index] || null])) };
}

function jsonRow(row: Row): Row {
  try {
    const fields = parseExactJson(row.text.trimEnd());
    return isMap(fields) ? { ...row, fields } : { ...row, error: "expected a JSON object" };
  } catch (error) {
    return { ...row, error: `invalid JSON: ${(error as Error).message}` };
  }
}
