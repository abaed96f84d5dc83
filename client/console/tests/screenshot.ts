// Renews the picture in the README: the overview of the test cluster under load. Run `npm run screenshot`.

import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";

import { consoleTest } from "./support/harness";

/** The charts then contain only the steady load, without the import of the test data. */
const HISTORY_MS = 310_000;

consoleTest("screenshot", async ({ page, open }) => {
  await setTimeout(HISTORY_MS);
  await page.setViewportSize({ width: 1440, height: 800 });
  await open("#/");
  await page.getByText("Nothing needs attention.").waitFor();
  await page.locator("canvas").first().waitFor();
  const picture = execFileSync("pngquant", ["--nofs", "--strip", "--speed=1", "-"], {
    input: await page.screenshot(),
  });
  writeFileSync("../../docs/src/images/console.png", picture);
});
