// Sign-in at a provider of OpenID Connect: the authorization code flow with PKCE, and the renewal of tokens.

import * as oauth from "oauth4webapi";

import { currentKey, replaceKey, signIn } from "./session";
import { persistentStore, Store } from "./store";

const TIMEOUT_MS = 15_000;
const RENEWAL_CHECK_MS = 5_000;
/** The share of a token's lifetime after which the console renews it. */
const RENEWAL_AGE = 0.75;
const DEFAULT_LIFETIME_SECONDS = 300;
const REDIRECT_URI = location.origin + new URL(".", location.href).pathname;

export type Provider = {
  name: string;
  client_id: string;
  scope: string;
  parameters: Record<string, string>;
  /** Null until the server has reached the provider. */
  metadata: oauth.AuthorizationServer | null;
};
type Attempt = { provider: Provider; state: string; verifier: string; route: string };
type Renewal = { provider: Provider; accessToken: string; refreshToken: string; dueMs: number };

/** The reason why the return from the provider did not sign the user in. */
export const loginError = new Store<unknown>(undefined);
const storedAttempt = persistentStore("sessionStorage", "flotilla.login");
const storedRenewal = persistentStore("sessionStorage", "flotilla.renewal");

export async function loadProviders(): Promise<Provider[]> {
  const response = await fetch("login.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  // A server without issuers has no such page.
  return response.ok ? response.json() : [];
}

/** Leaves the console for the page of the provider. */
export async function startLogin(name: string): Promise<void> {
  if (!isSecureContext) {
    throw new Error("this sign-in requires a connection with TLS");
  }
  const provider = (await loadProviders()).find((provider) => provider.name === name);
  if (!provider?.metadata?.authorization_endpoint) {
    throw new Error(`the server has no sign-in address of ${name}: retry, or see the server's log`);
  }
  const state = oauth.generateRandomState();
  const verifier = oauth.generateRandomCodeVerifier();
  const url = new URL(provider.metadata.authorization_endpoint);
  const parameters = {
    ...provider.parameters,
    response_type: "code",
    client_id: provider.client_id,
    redirect_uri: REDIRECT_URI,
    scope: provider.scope,
    state,
    code_challenge: await oauth.calculatePKCECodeChallenge(verifier),
    code_challenge_method: "S256",
  };
  Object.entries(parameters).forEach(([name, value]) => url.searchParams.set(name, value));
  storedAttempt.set(JSON.stringify({ provider, state, verifier, route: location.hash } satisfies Attempt));
  location.assign(url);
}

/** Completes a sign-in if the provider has redirected to this page, and keeps its token valid. */
export async function resumeLogin(): Promise<void> {
  const callback = new URLSearchParams(location.search);
  if (callback.has("state")) {
    await finishLogin(callback).catch((error) =>
      loginError.set(error.error ? new Error(error.error_description ?? error.error) : error),
    );
  }
  await keepRenewing();
}

async function finishLogin(callback: URLSearchParams): Promise<void> {
  history.replaceState(null, "", REDIRECT_URI);
  if (!storedAttempt.value) {
    throw new Error("this browser tab has not started the sign-in");
  }
  const { provider, state, verifier, route }: Attempt = JSON.parse(storedAttempt.value);
  storedAttempt.set("");
  location.replace(route || "#/");
  const server = provider.metadata!;
  const client = { client_id: provider.client_id };
  const code = oauth.validateAuthResponse(server, client, callback, state);
  const response = await oauth.authorizationCodeGrantRequest(
    server,
    client,
    oauth.None(),
    code,
    REDIRECT_URI,
    verifier,
    requestOptions(),
  );
  const tokens = await oauth.processAuthorizationCodeResponse(server, client, response);
  if (!tokens.access_token.includes(".")) {
    throw new Error("the provider must issue its access tokens as JSON Web Tokens");
  }
  await signIn(tokens.access_token);
  scheduleRenewal(provider, tokens, tokens.refresh_token);
}

function requestOptions() {
  // The server passes on an address without TLS only if it is on the same machine.
  return { [oauth.allowInsecureRequests]: true, signal: AbortSignal.timeout(TIMEOUT_MS) };
}

function scheduleRenewal(
  provider: Provider,
  tokens: oauth.TokenEndpointResponse,
  refreshToken?: string,
): void {
  if (refreshToken) {
    const dueMs = Date.now() + RENEWAL_AGE * 1_000 * (tokens.expires_in ?? DEFAULT_LIFETIME_SECONDS);
    const renewal: Renewal = { provider, accessToken: tokens.access_token, refreshToken, dueMs };
    storedRenewal.set(JSON.stringify(renewal));
  }
}

/** Checks periodically, because a single long timer would be late after the computer has slept. */
async function keepRenewing(): Promise<void> {
  try {
    if (storedRenewal.value) {
      await renewIfDue(JSON.parse(storedRenewal.value));
    }
  } catch (error) {
    // A refusal is final, unlike an outage. When the token expires, the console asks for a new sign-in.
    if (error instanceof oauth.ResponseBodyError) {
      storedRenewal.set("");
    }
  }
  setTimeout(keepRenewing, RENEWAL_CHECK_MS);
}

async function renewIfDue({ provider, accessToken, refreshToken, dueMs }: Renewal): Promise<void> {
  if (accessToken !== currentKey()) {
    return storedRenewal.set("");
  }
  if (Date.now() < dueMs) {
    return;
  }
  const server = provider.metadata!;
  const client = { client_id: provider.client_id };
  const response = await oauth.refreshTokenGrantRequest(
    server,
    client,
    oauth.None(),
    refreshToken,
    requestOptions(),
  );
  const tokens = await oauth.processRefreshTokenResponse(server, client, response);
  // The user may have signed out in the meantime.
  if (accessToken === currentKey()) {
    replaceKey(tokens.access_token);
    scheduleRenewal(provider, tokens, tokens.refresh_token ?? refreshToken);
  }
}
