// Runs `flotilla import` and `flotilla export` in the server, with the key of the user.

import { FlotillaError } from "flotilla-db";

import { sendHttp } from "../../app";

/** The limit of the server. A browser can report a rejected upload as a lost connection. */
const UPLOAD_BYTES_MAX = 255 << 20;
/** The browser buffers the whole response. */
export const RESPONSE_BYTES_MAX = 1e9;
/** More than the last line of a response can have. */
const END_BYTES = 8 << 20;

/** The values by the name of the option. Flags are booleans, and empty values are omitted. */
export type Options = Record<string, string | boolean | undefined | (string | true)[]>;

interface Run {
  file?: File;
  signal: AbortSignal;
  onPart?(part: Uint8Array): void;
}

/** `live` has the messages of an import or the file of an export, and `output` the other text. */
export async function runCommand(
  command: "import" | "export",
  options: Options,
  { file, signal, onPart }: Run,
): Promise<{ live: Blob; output: string }> {
  if (file && file.size > UPLOAD_BYTES_MAX) {
    throw new Error(`The file has more than ${UPLOAD_BYTES_MAX >> 20} MiB. Run \`flotilla import\` for it.`);
  }
  // A request with an unreadable file fails like one to a lost server.
  await file?.slice(0, 1).arrayBuffer();
  const pairs = Object.entries<Options[string]>({ ...options, records: file?.name }).flatMap(
    ([name, values]) =>
      [values].flat().flatMap((value) => (value ? [[name, value === true ? null : value]] : [])),
  );
  const body = new Blob([`${JSON.stringify(pairs)}\n`, file ?? ""]);
  const response = await sendHttp(`/tables/${command}`, {
    body,
    contentType: "application/octet-stream",
    signal,
  });
  if (!response.ok) {
    // A proxy responds without JSON.
    const { error } = await response.json().catch(() => ({}));
    const message = `the ${command} failed with the HTTP status ${response.status}`;
    throw new FlotillaError(error?.code ?? "unknown", error?.message ?? message);
  }
  const parts = [];
  let size = 0;
  const reader = response.body!.getReader();
  const lost = () => (
    signal.throwIfAborted(),
    Promise.reject(new FlotillaError("unavailable", "the response broke off"))
  );
  for (let part; (part = (await reader.read().catch(lost)).value);) {
    parts.push(new Blob([part]));
    onPart?.(part);
    if ((size += part.length) > RESPONSE_BYTES_MAX) {
      await reader.cancel();
      throw new Error("The file exceeds 1 GB. Narrow the filter, or run `flotilla export`.");
    }
  }
  const all = new Blob(parts);
  const end = new Uint8Array(await all.slice(-END_BYTES).arrayBuffer());
  const last = end.subarray(end.lastIndexOf(0x0a));
  const text = new TextDecoder().decode(last);
  const { ok, output } = text.startsWith('\n{"ok":') ? JSON.parse(text) : await lost();
  const live = all.slice(0, -last.length);
  if (!ok) {
    const messages = command === "import" ? await live.text() : output;
    throw new Error(
      /^flotilla: (?:error: )?([^]*?)(\n\n|$(?![^]))/m.exec(messages)?.[1]?.trim() ??
        `The ${command} crashed.`,
    );
  }
  return { live, output };
}
