import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { consoleTest, eventually } from "./support/harness";
import { freePort, Server } from "./support/server";

/** Returns the configuration of the manual, with these routers and this port for HTTP. */
async function nginxConfiguration(routers: Server[], port: number): Promise<string> {
  const block = /```nginx\n(.*?)```/s
    .exec(readFileSync("../../docs/src/proxies.md", "utf8"))![1]!
    .replaceAll(/router-(\d):15010/g, (_, number) => routers[number]!.address)
    .replace("listen 8080", `listen 127.0.0.1:${port}`)
    .replace("listen 8081", `listen 127.0.0.1:${await freePort()}`);
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((name) => `${name}_temp_path .;`);
  const main = "daemon off; master_process off; pid nginx.pid; error_log nginx.log; events {}";
  return `${main} http { access_log off; ${paths.join(" ")}\n${block} }`;
}

consoleTest("the console works through nginx while routers restart", async ({ t, page, db, cluster }) => {
  const nodes = cluster.nodes.map((node) => `--node=${node.address}`);
  const second = new Server(cluster.folder, await freePort(), ["router", "--config=router.yaml", ...nodes]);
  t.after(() => second.kill());
  await second.start();
  const routers = [cluster.router, second];
  const port = await freePort();
  writeFileSync(join(cluster.folder, "nginx.conf"), await nginxConfiguration(routers, port));
  const nginx = spawn("/usr/sbin/nginx", ["-e", "stderr", "-p", cluster.folder, "-c", "nginx.conf"]);
  t.after(() => nginx.kill("SIGKILL"));
  const url = `http://127.0.0.1:${port}`;
  await eventually(async () => assert((await fetch(`${url}/readyz`)).ok));

  await page.goto(`${url}/dashboard`);
  await page.locator("input[type=password]").fill(cluster.keys.admin);
  await page.keyboard.press("Enter");
  for (const [number, router] of routers.entries()) {
    const notes = await db.createCollection(`notes${number}`, { partitions: 1 });
    await router.kill();
    await page.goto(`${url}/dashboard/#/collections/articles/records`);
    await page.getByRole("main").getByText("2,400 records").first().waitFor();
    await page.goto(`${url}/dashboard/#/import?collection=${notes.name}`);
    const buffer = Buffer.from("id,text\n1,first\n2,second\n");
    await page.setInputFiles("input[type=file]", { name: "notes.csv", mimeType: "text/csv", buffer });
    await page.getByRole("button", { name: /^Import/ }).click();
    await page.getByText("Imported 2 rows.").waitFor();
    await router.start();
    assert.equal(await notes.count(), 2);
  }
});
