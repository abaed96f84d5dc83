// Renews the picture in the README: the overview of the test cluster under load. Run `npm run screenshot`.

import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";

import { consoleTest } from "./support/harness";

/** By default, the charts contain only the steady load, without the import of the test data. */
const LOAD_SECONDS = Number(process.env.LOAD_SECONDS ?? 310);

consoleTest("screenshot", async ({ page, open, db }) => {
  await page.setViewportSize({ width: 1440, height: 762 });
  await open("#/");
  const end = Date.now() + LOAD_SECONDS * 1000;
  while (Date.now() < end) {
    await db.collection("articles").search({ text: { query: "disk" } });
    await setTimeout(30 + 10 * Math.sin(Date.now() / 20_000));
  }
  await page.getByText("Nothing needs attention.").waitFor();
  await page.locator("canvas").first().waitFor();
  const picture = execFileSync("pngquant", ["--nofs", "--strip", "--speed=1", "-"], {
    input: await page.screenshot(),
  });
  writeFileSync("../../docs/src/images/console.png", picture);
});
