// The types of the methods that run the program. Only the entry point for Node.js can run it.

/** The options of `flotilla import`, such as `date_order: "dmy"`. A list repeats an option. */
export interface ImportOptions {
  key?: string;
  create?: boolean;
  mode?: "upsert" | "insert_only" | "update_only" | "merge";
  /** Receives the numbers of finished rows and of all rows, at most once per second. */
  onProgress?: (done: number, total: number) => void;
  signal?: AbortSignal;
  [option: string]: unknown;
}

/** The numbers of rows. `conflicts` are those that the mode has excluded. */
export interface ImportReport extends Record<
  "records" | "inserted" | "replaced" | "rejected" | "conflicts",
  number
> {
  guessed_encodings: Record<string, string>;
  /** How the import has read the file, such as a skipped total. */
  messages: string[];
}

export interface CommandLine extends Pick<ImportOptions, "onProgress" | "signal"> {
  command: string;
  options: Record<string, unknown>;
  operands?: string[];
}

export type CommandResult = { status: number; report: string; reason: string; messages: string[] };
export type RunCommand = (line: CommandLine) => Promise<CommandResult>;
