import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { pathToFileURL } from "node:url";

import { tourTest } from "./support/harness";
import { PROGRAM } from "./support/server";

tourTest("the private file and the link of an opened folder sign in", async ({ cluster, t, ...shared }) => {
  // The shared page would report the file as a request to another host.
  const page = await shared.page.context().browser()!.newPage();
  t.after(() => page.close());
  const folder = join(cluster.folder, "opened");
  const lease = spawn(PROGRAM, ["open", folder, "--listen"]);
  t.after(() => (lease.stdin.end(), once(lease, "exit")));
  const [line] = await once(createInterface(lease.stdout), "line");
  const { url, console: link } = JSON.parse(line);
  const signOut = page.getByRole("button", { name: "Sign out" });

  // The second address changes only the fragment of the open page.
  for (const address of [pathToFileURL(join(folder, "flotilla-console.html")).href, link]) {
    await page.goto(address, { waitUntil: "commit" });
    await signOut.waitFor();
    assert.equal(page.url(), `${url}/dashboard/#/`);
    assert.deepEqual(await page.context().cookies(), []);
    await signOut.click();
    await page.getByLabel("API key").waitFor();
  }
});
