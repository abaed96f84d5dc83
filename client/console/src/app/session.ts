// The client, its key, and the state of the connection.
//
// Only `cluster/identify` determines that state. It needs no node, so a failed partition never looks like a
// lost server.

import { type Client, connect, FlotillaError, type ResponseOf, stringifyJson } from "flotilla-db";

import { refresh, signInCount } from "./refresh";
import { setParams } from "./router";
import { persistentStore, Store, unlessBlocked, useStore } from "./store";

const PROBE_INTERVAL_MS = 5_000;
/** Includes the client's retries, so a short restart of a router causes no message. */
const PROBE_TIMEOUT_MS = 4_000;
const SIGN_IN_TIMEOUT_MS = 15_000;

export type Caller = ResponseOf<"cluster/identify">;

/** Keeps the path prefix of a reverse proxy. */
export const serverUrl = new URL("..", location.href).href.replace(/\/\/[^/]*@/, "//").replace(/\/$/, "");
/** With `rejected`, the server requires a key, and the current one is missing or invalid. */
export const connection = new Store<"connecting" | "connected" | "lost" | "rejected">("connecting");
/** Undefined before the sign-in. It remains after the loss of the server or of the key. */
export const caller = new Store<Caller | undefined>(undefined);
/** The reason why the latest probe failed. */
export const probeError = new Store<unknown>(undefined);
export const isSignInOpen = new Store(false);
export const isVisible = new Store(!document.hidden);

// Unlike a cookie, this storage ends with the tab, and the browser never adds it to a request.
const apiKey = persistentStore("sessionStorage", "flotilla.key");
apiKey.set(takeLinkedKey() ?? apiKey.value);
let current = createClient(apiKey.value);
let isProbing = false;

/** Returns the key in a link of `flotilla console`, and removes it from the address bar. */
function takeLinkedKey(): string | undefined {
  const key = /^#\/\?api_key=([0-9a-f]+)$/.exec(location.hash)?.[1];
  // On a shared server, a stranger's link could direct the user's uploads to the stranger's tenant.
  if (key === undefined || location.hostname !== "127.0.0.1") {
    return undefined;
  }
  setParams({ api_key: undefined });
  return key;
}

function createClient(key: string): Client {
  // Pages show the warnings of their own responses.
  return connect(serverUrl, {
    apiKey: key || undefined,
    onWarning() {},
  });
}

/** Do not keep the result: each sign-in replaces the client. */
export function client(): Client {
  return current;
}

/** Sends one request with the key, for bodies that the client cannot send. Without a body, it is a GET. */
export async function sendHttp(
  path: string,
  { body, contentType, signal }: { body?: BodyInit; contentType?: string; signal?: AbortSignal },
): Promise<Response> {
  const headers = {
    ...(contentType && { "content-type": contentType }),
    ...(hasKey() && { authorization: `Bearer ${apiKey.value}` }),
  };
  const method = body === undefined ? "GET" : "POST";
  try {
    return await fetch(serverUrl + path, { method, headers, body, signal });
  } catch (cause) {
    signal?.throwIfAborted();
    throw new FlotillaError("unavailable", "the server did not respond", { cause });
  }
}

export function currentKey(): string {
  return apiKey.value;
}

export function hasKey(): boolean {
  return apiKey.value !== "";
}

/** Only for pages, which the shell renders after the sign-in. */
export function useCaller(): Caller {
  return useStore(caller)!;
}

/** Whether the caller has the right on any collection. It only hides buttons: the server checks each call. */
export function useRight(right: "write" | "admin"): boolean {
  return useCaller().grants.some(({ rights }) => rights.includes(right));
}

/** Whether the caller has a right for the whole cluster. It only disables controls: the server decides. */
export function useClusterRight(right: "admin" | "backup"): boolean {
  const { tenant, grants } = useCaller();
  return !tenant && grants.some((grant) => grant.has_all_collections && grant.rights.includes(right));
}

/** Changes nothing if the server rejects the key. */
export async function signIn(key: string): Promise<void> {
  const candidate = createClient(key);
  const identity = await identify(candidate, SIGN_IN_TIMEOUT_MS);
  current = candidate;
  apiKey.set(key);
  signInCount.set(signInCount.value + 1);
  accept(identity);
}

/** Continues with a renewed token of the same user. */
export function replaceKey(key: string): void {
  current = createClient(key);
  apiKey.set(key);
  if (connection.value === "rejected") {
    connection.set("connecting");
    void probe();
  }
}

export function signOut(): void {
  void current.close();
  current = createClient("");
  apiKey.set("");
  // Pages store drafts and the keys of selected records there.
  unlessBlocked(() => sessionStorage.clear());
  connection.set("rejected");
  caller.set(undefined);
}

/** Checks the connection at once if `error` may mean that the server or the key is lost. */
export function reportFailure(error: unknown): void {
  if (hasCode(error, "unauthenticated", "unavailable", "deadline_exceeded")) {
    void probe();
  }
}

export function watchSession(): void {
  document.addEventListener("visibilitychange", () => isVisible.set(!document.hidden));
  // A link that is pasted into an open console does not load the page again.
  addEventListener("hashchange", () => {
    const key = takeLinkedKey();
    if (key !== undefined) {
      signIn(key).catch(reportFailure);
    }
  });
  isVisible.subscribe(probeIfVisible);
  isVisible.subscribe(() => isVisible.value && refresh());
  connection.subscribe(() => connection.value === "connected" && refresh());
  addEventListener("focus", refresh);
  setInterval(probeIfVisible, PROBE_INTERVAL_MS);
  void probe();
}

function probeIfVisible(): void {
  if (isVisible.value) {
    void probe();
  }
}

async function probe(): Promise<void> {
  // Further calls with a rejected key would only fill the audit log.
  if (isProbing || connection.value === "rejected") {
    return;
  }
  isProbing = true;
  const probed = current;
  const [result] = await Promise.allSettled([identify(probed, PROBE_TIMEOUT_MS)]);
  isProbing = false;
  if (probed !== current) {
    return;
  }
  if (result.status === "fulfilled") {
    return accept(result.value);
  }
  probeError.set(result.reason);
  if (hasCode(result.reason, "unauthenticated")) {
    connection.set("rejected");
    isSignInOpen.set(true);
  } else {
    // Any other error, such as a rate limit, proves that the server responds.
    connection.set(hasCode(result.reason, "unavailable", "deadline_exceeded") ? "lost" : "connected");
  }
}

function identify(target: Client, timeoutMs: number): Promise<Caller> {
  return target.call("cluster/identify", {}, { timeoutMs });
}

function accept(identity: Caller): void {
  // A new object would render the whole page again after each probe.
  if (stringifyJson(identity) !== stringifyJson(caller.value ?? null)) {
    caller.set(identity);
    refresh();
  }
  probeError.set(undefined);
  isSignInOpen.set(false);
  connection.set("connected");
}

export function hasCode(error: unknown, ...codes: FlotillaError["code"][]): boolean {
  return error instanceof FlotillaError && codes.includes(error.code);
}
