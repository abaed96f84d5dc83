import assert from "node:assert/strict";
import { test } from "node:test";

import { stringifyJson } from "flotilla-db";

import { formatAgo, formatBytes, formatPercent, sentence, truncate } from "../src/ui/format";
import { checkPage, consoleTest } from "./support/harness";

consoleTest(
  "the overview shows the load, and a killed node with its remedy",
  async ({ page, open, cluster }) => {
    await open("#/");
    await page.getByText("3 of 3", { exact: true }).waitFor();
    await page
      .getByRole("region", { name: "Requests" })
      .getByText(/^Writes [0.]*[1-9]/)
      .waitFor();
    await page
      .getByRole("region", { name: "Read latency" })
      .getByText(/^Median \d/)
      .waitFor();
    await page.getByRole("progressbar", { name: "Share of write-ahead log" }).last().waitFor();
    await checkPage(page, "overview");

    const node = cluster.nodes[2]!;
    await node.kill();
    await page.getByRole("row", { name: `Node ${node.id} Down` }).waitFor();
    const notice = page
      .getByRole("region", { name: "Needs attention" })
      .locator(".notice", { hasText: `Node ${node.id}` });
    await notice.getByText(/start/i).first().waitFor();
    await page.getByText("(2 of 3 nodes)").first().waitFor();
    await checkPage(page, "overview-node-killed");
    await page.getByLabel("Disk of node").selectOption(String(node.id));
    await page.getByRole("region", { name: "Disk" }).getByText("No measurement").waitFor();

    await node.start();
    await page.getByText("3 of 3", { exact: true }).waitFor();
  },
);

consoleTest("the overview explains the limits of a key", async ({ page, open, cluster }) => {
  await open("#/", { key: cluster.keys.limited });
  await page.getByText("only the collections that your key may read").waitFor();
  await page.getByText("2,400", { exact: true }).waitFor();
  assert.equal(await page.getByRole("region", { name: /Requests|Disk/ }).count(), 0);

  await open("#/", { key: await cluster.createKey("metrics", "monitor") });
  await page.getByText("Your key does not permit this view").waitFor();
});

consoleTest(
  "the overview shows many notices, a failed backup, and markup as text",
  async ({ page, open, db }) => {
    const summary = await db.call("cluster/summary");
    const { time_ms } = summary;
    const filter = `title = "<b>${"x".repeat(480)}</b>"`;
    summary.slow_queries = [
      {
        time_ms,
        operation: "search",
        collection: "articles",
        duration_ms: 1520,
        code: "Ok",
        filter,
        plan: "graph",
        caller: "shop",
        tenant: "",
        stage: "nearest",
      },
    ];
    summary.backup = {
      ...summary.backup!,
      interval_seconds: 3600,
      last_success_ms: Number(time_ms) - 7_200_000,
      has_failed: true,
    };
    summary.notices = [1, 2, 3, 4, 5, 6].map((partition) => ({
      severity: partition === 1 ? "critical" : "warning",
      code: "example",
      text: `Partition ${partition} of \`articles\` has a problem.`,
      remedy: "Run `flotilla status`.",
      node: 0,
      collection: "articles",
      partition,
    }));
    await page.route("**/v1/cluster/summary*", (route) => route.fulfill({ body: stringifyJson(summary) }));
    const requests = [
      {
        id: "5f0c",
        caller: "shop",
        tenant: "acme",
        operation: "count",
        collection: "articles",
        stage: "queue",
        age_ms: 9000,
      },
    ];
    await page.route("**/v1/cluster/list_requests*", (route) =>
      route.fulfill({ body: stringifyJson({ requests }) }),
    );
    await open("#/");
    await page.getByRole("row", { name: "1.52 s" }).getByText(filter).waitFor();
    await page.getByText("2 h ago").waitFor();
    await page.getByText("a recent attempt failed").waitFor();
    await checkPage(page, "overview-notices");
    await page.getByRole("row", { name: "shop (acme)" }).getByRole("button", { name: "Cancel" }).click();
    await page.getByText("The request has already ended.").waitFor();
    await page.getByRole("button", { name: "Show 2 more notices" }).click();
    assert.equal(
      await page.getByRole("link", { name: "Open partition 6" }).getAttribute("href"),
      "#/partitions/6",
    );
  },
);

test("formats handle their boundaries", () => {
  assert.deepEqual([0, 999, 1500, 10n ** 18n].map(formatBytes), ["0 B", "999 B", "1.5 kB", "1,000 PB"]);
  assert.deepEqual([0, 0.99999, 1].map(formatPercent), ["0%", "99.9%", "100%"]);
  assert.equal(formatAgo(5_000, 0), "just now");
  assert.equal(truncate("a😀b", 2), "a…");
  assert.deepEqual(["no leader", "limit: is 0", ""].map(sentence), ["No leader.", "limit: is 0.", ""]);
});
