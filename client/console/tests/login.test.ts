import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";

import { connect } from "flotilla-db";
import type { Page } from "playwright-core";

import { checkPage, eventually, tourTest } from "./support/harness";
import { IdentityProvider } from "./support/identity-provider";
import { freePort, Server } from "./support/server";

const RULES = [
  { when: { roles: "Data.Admin" }, grants: ["admin"] },
  { when: { "realm_access.roles": "customer" }, grants: ["read:notes"], row_filter: "org = $token.org.id" },
];

async function signInAs(page: Page, user: string): Promise<void> {
  await page.context().clearCookies();
  await page.getByRole("button", { name: "Sign in with Acme" }).click();
  await page.locator("[name=login]").fill(user);
  await page.locator("[name=password]").fill("any");
  await page.locator("[type=submit]").click();
  await page.getByRole("button", { name: "Continue" }).click();
}

function storedToken(page: Page): Promise<string | null> {
  return page.evaluate(() => sessionStorage.getItem("flotilla.key"));
}

async function checkResourceMetadata(url: string, issuer: string): Promise<void> {
  const metadataPath = "/.well-known/oauth-protected-resource/mcp";
  const proxy = { "x-forwarded-proto": "https", "x-forwarded-host": "db.example.com" };
  for (const [origin, headers] of [
    [url, {}],
    ["https://db.example.com", proxy],
  ] as const) {
    const metadata = await (await fetch(url + metadataPath, { headers })).json();
    assert.deepEqual([metadata.resource, metadata.authorization_servers], [`${origin}/mcp`, [issuer]]);
    const rejection = await fetch(`${url}/mcp`, { method: "POST", headers });
    // A build without the feature `mcp` returns 501.
    const challenge = rejection.status === 501 ? null : `Bearer resource_metadata="${origin}${metadataPath}"`;
    assert.equal(rejection.headers.get("www-authenticate"), challenge);
  }
}

tourTest("users and services sign in at a provider of OpenID Connect", async ({ cluster, t, ...shared }) => {
  const server = new Server(cluster.folder, await freePort(), ["up", "--data=login", "--config=login.yaml"]);
  const start = `${server.url}/dashboard/`;
  const provider = new IdentityProvider(await freePort(), start);
  const Acme = {
    issuer: provider.issuer,
    client_id: "console",
    scopes: ["openid", "data"],
    login_parameters: { resource: "urn:flotilla" },
    rules: RULES,
  };
  writeFileSync(join(cluster.folder, "login.yaml"), JSON.stringify({ security: { oidc: { Acme } } }));
  t.after(() => (provider.stop(), server.kill()));
  await provider.start();
  await server.start();
  const identify = (apiKey: string) => connect(server.url, { apiKey }).call("cluster/identify", {});

  const firstToken = await provider.serviceToken();
  const db = connect(server.url, { apiKey: firstToken });
  const notes = await db.createCollection("notes", {});
  await notes.upsert(["acme", "other"].map((org) => ({ key: `note-of-${org}`, payload: { org } })));
  await assert.rejects(identify(await provider.serviceToken("mail")), /different audience/);
  await checkResourceMetadata(server.url, provider.issuer);

  // The shared page would report the provider as another host.
  const page = await shared.page.context().browser()!.newPage({ reducedMotion: "reduce" });
  t.after(() => page.close());
  const response = await page.goto(`${start}?code=foreign&state=foreign`);
  assert(response!.headers()["content-security-policy"]!.includes(`connect-src ${provider.issuer} 'self';`));
  await page.getByText("has not started the sign-in").waitFor();
  await page.getByRole("button", { name: "Sign in with Acme" }).waitFor();
  await checkPage(page, "sign-in-provider");

  const records = `${start}#/collections/notes/records`;
  await page.goto(records);
  await signInAs(page, "bob");
  await page.getByText("org.id").waitFor();
  await signInAs(page, "ann");
  await page.getByText("note-of-acme").waitFor();
  assert.equal(await page.getByText("note-of-other").count(), 0);
  assert.equal(page.url(), records);

  const expiring = await storedToken(page);
  await page.clock.setSystemTime(Date.now() + 500_000);
  await eventually(async () => assert.notEqual(await storedToken(page), expiring));
  assert.equal((await identify((await storedToken(page))!)).name, "token of ann (Acme)");
  await page.getByRole("button", { name: "Sign out" }).click();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);

  provider.rotateKey();
  const rotatedToken = await provider.serviceToken();
  await identify(rotatedToken);
  provider.stop();
  await assert.rejects(identify(firstToken), /no current keys/);
  await identify(rotatedToken);
});
