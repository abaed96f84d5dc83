// Derives tokens from an API key, without a call.

import { describe, invalid } from "./error.js";
import { stringify } from "./json.js";
import { checkNames } from "./options.js";

const LIFETIME_MS_MAX = 86_400_000;
const OPTIONS = ["lifetimeMs", "role", "collections", "rowFilter", "values", "hiddenFields"];
/** Precedes the 32 bytes of a private Ed25519 key in PKCS #8 (RFC 8410). */
const PKCS8_PREFIX = [48, 46, 2, 1, 0, 48, 5, 6, 3, 43, 101, 112, 4, 34, 4, 32];

/** The part of the rights of a key that a derived token has. */
export interface TokenOptions {
  /** Default: 15 minutes. At most 24 hours. */
  lifetimeMs?: number;
  /** Default: `read`. */
  role?: "read" | "write";
  /** Names, or prefixes followed by `*`. Default: those of the key. */
  collections?: string[];
  /** A filter in text form, in addition to that of the key. */
  rowFilter?: string;
  /** The values of `$token.NAME` in the row filter. Put all input of users here. */
  values?: Record<string, unknown>;
  /** In addition to those of the key. */
  hiddenFields?: string[];
}

/**
 * Signs a short-lived token for the user `subject`. Call it on your server, and send only the token to the
 * browser. `apiKey` must be a key of the cluster: keys created with `--file` cannot sign.
 */
export async function deriveToken(
  apiKey: string,
  subject: string,
  options: TokenOptions = {},
): Promise<string> {
  checkNames("options", options, OPTIONS);
  const { lifetimeMs = 900_000, role, collections, rowFilter, values, hiddenFields } = options;
  const key = /^(fl_[0-9a-f]+)_[0-9a-f]+$/.exec(String(apiKey).trim());
  if (!key) {
    throw invalid("apiKey", "must have the form fl_ID_SECRET");
  }
  if (!(lifetimeMs >= 1 && lifetimeMs <= LIFETIME_MS_MAX)) {
    throw invalid("lifetimeMs", `must be 1 to ${LIFETIME_MS_MAX}, got ${describe(lifetimeMs)}`);
  }
  const exp = Math.ceil((Date.now() + lifetimeMs) / 1000);
  const claims = {
    sub: subject,
    exp,
    role,
    collections,
    row_filter: rowFilter,
    values,
    hidden_fields: hiddenFields,
  };
  const message = [{ alg: "EdDSA", kid: key[1] }, claims]
    .map((part) => base64(utf8(stringify(part))))
    .join(".");
  const seed = await crypto.subtle.digest("SHA-256", utf8(`flotilla-token:${key[0]}`));
  const pkcs8 = Uint8Array.of(...PKCS8_PREFIX, ...new Uint8Array(seed));
  const privateKey = await crypto.subtle.importKey("pkcs8", pkcs8, "Ed25519", false, ["sign"]);
  const signature = await crypto.subtle.sign("Ed25519", privateKey, utf8(message));
  return `${message}.${base64(new Uint8Array(signature))}`;
}

function utf8(text: string) {
  return new TextEncoder().encode(text);
}

function base64(bytes: Uint8Array): string {
  const text = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  return text.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}
