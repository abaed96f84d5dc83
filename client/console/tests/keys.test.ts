import assert from "node:assert/strict";

import { connect } from "flotilla-db";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, consoleTest } from "./support/harness";

consoleTest("a new key is shown once, and works until it is revoked", async ({ page, open, cluster }) => {
  await open("#/keys");
  await clickButton(page, "New key");
  await page.getByLabel("Name", { exact: true }).fill("web");
  await page.getByLabel("Hidden fields").fill("cost, owner.email");
  await page.getByLabel("Grants").fill("reed");
  await clickButton(page, "Create");
  await waitForText(page, /must be monitor/);
  await checkPage(page, "new-key");
  await page.getByLabel("Grants").fill("read:articles; write:notes");
  await clickButton(page, "Create");
  const apiKey = await page.getByText(/^fl_/).innerText();
  await clickButton(page, "Done");
  await waitForText(page, "Without cost, owner.email");
  assert(!(await page.content()).includes(apiKey));
  await checkPage(page, "keys");

  const db = connect(cluster.url, { apiKey });
  assert.equal((await db.call("cluster/identify", {})).grants.length, 2);
  await page.getByRole("row", { name: /^web / }).getByRole("button", { name: "Revoke" }).click();
  await clickButton(page, "Revoke key");
  await page.getByRole("row", { name: /^web .* Revoked/ }).waitFor();
  await assert.rejects(db.call("cluster/identify", {}), /revoked/);
});
