import assert from "node:assert/strict";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, consoleTest } from "./support/harness";

consoleTest("the timeline undoes a delete, and a branch is promoted", async ({ page, open, db }) => {
  const notes = await db.createCollection("timeline");
  await notes.upsert([1, 2, 3].map((key) => ({ key, payload: { n: key } })));
  await notes.delete({ filter: "n < 3" });
  await open("#/collections/timeline/history");
  const event = page.getByRole("row", { name: /Delete matching 2/ });
  await event.waitFor();
  await checkPage(page, "history");
  await event.getByRole("button", { name: "Undo" }).click();
  await waitForText(page, "Records that return");
  await clickButton(page, "Return to moment");
  await page.getByText(/^3 records/).waitFor();

  await clickButton(page, "New branch");
  await clickButton(page, "Create branch");
  await page.getByRole("heading", { name: "timeline-try" }).waitFor();
  await db.collection("timeline-try").delete([1]);
  await page.getByRole("link", { name: "History" }).click();
  await clickButton(page, "Promote");
  await page.getByRole("row", { name: "1 removed" }).waitFor();
  await clickButton(page, "Promote branch");
  await page.getByRole("row", { name: /Promote/ }).waitFor();

  assert.equal(await notes.count(), 2);
  await db.deleteCollection("timeline", { permanent: true });
});
