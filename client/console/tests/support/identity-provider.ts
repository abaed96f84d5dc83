// A real provider of OpenID Connect. Its form accepts any password.

import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer, type RequestListener } from "node:http";

import Provider from "oidc-provider";

const SERVICE = { client_id: "service", client_secret: "secret" };
const LIFETIME_SECONDS = 600;
/** The claims of the access tokens, in the shapes of Keycloak (`ann`) and Entra (`service`). */
const CLAIMS: Record<string, Record<string, unknown>> = {
  ann: { realm_access: { roles: ["customer"] }, org: { id: "acme" } },
  bob: { realm_access: { roles: ["customer"] } },
  service: { roles: ["Data.Admin"] },
};

export class IdentityProvider {
  readonly issuer: string;
  readonly #redirectUri: string;
  readonly #listener = createServer((request, response) => this.#handler(request, response));
  #handler!: RequestListener;

  constructor(port: number, redirectUri: string) {
    // For the browser, this name is another site than the address of the console.
    this.issuer = `http://localhost:${port}`;
    this.#redirectUri = redirectUri;
    this.rotateKey();
  }

  async start(): Promise<void> {
    await once(this.#listener.listen(Number(new URL(this.issuer).port), "127.0.0.1"), "listening");
  }

  stop(): void {
    this.#listener.close().closeAllConnections();
  }

  /** Replaces the only signing key. */
  rotateKey(): void {
    const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
    const artifacts = [
      "AccessToken",
      "ClientCredentials",
      "Grant",
      "IdToken",
      "Interaction",
      "RefreshToken",
      "Session",
    ];
    const provider = new Provider(this.issuer, {
      jwks: { keys: [privateKey.export({ format: "jwk" })] },
      cookies: { keys: [randomUUID()] },
      clients: [
        {
          client_id: "console",
          token_endpoint_auth_method: "none",
          grant_types: ["authorization_code", "refresh_token"],
          redirect_uris: [this.#redirectUri],
        },
        {
          ...SERVICE,
          token_endpoint_auth_method: "client_secret_post",
          grant_types: ["client_credentials"],
          response_types: [],
        },
      ],
      features: {
        clientCredentials: { enabled: true },
        resourceIndicators: {
          useGrantedResource: () => true,
          getResourceServerInfo: (_, resource) => ({
            scope: "data",
            audience: resource.replace("urn:", ""),
            accessTokenFormat: "jwt",
          }),
        },
      },
      ttl: Object.fromEntries(artifacts.map((name) => [name, LIFETIME_SECONDS])),
      pkce: { required: () => true },
      issueRefreshToken: () => true,
      clientBasedCORS: (_, origin) => origin === new URL(this.#redirectUri).origin,
      findAccount: (_, accountId) => ({ accountId, claims: () => ({ sub: accountId }) }),
      extraTokenClaims: (_, token) => CLAIMS[token.kind === "AccessToken" ? token.accountId : "service"],
    });
    provider.use(async (context, next) => {
      // The form would load a font from the internet.
      context.set("content-security-policy", "style-src 'unsafe-inline'");
      await next();
    });
    this.#handler = provider.callback();
  }

  async serviceToken(audience = "flotilla"): Promise<string> {
    const body = new URLSearchParams({
      ...SERVICE,
      grant_type: "client_credentials",
      resource: `urn:${audience}`,
    });
    const response = await fetch(`${this.issuer}/token`, { method: "POST", body });
    return (await response.json()).access_token;
  }
}
