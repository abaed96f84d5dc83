import assert from "node:assert/strict";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import type { Page } from "playwright-core";

import { clickButton, waitForText } from "./support/controls";
import { checkPage, columnTexts, consoleTest, tourTest } from "./support/harness";

const FILLER = `${"The team meets at ten in the main hall. ".repeat(15)}\n\n`;
const ANSWER = "## Jazz club\n\nBuzz **Zuzu** for a [jazz quiz](quiz.md).\n\n";
const MANUAL = `# Manual\n\n${FILLER.repeat(12)}\f\n${ANSWER}`;

async function chooseFile(page: Page, name: string, text: string): Promise<void> {
  await page
    .getByLabel("Choose files")
    .setInputFiles({ name, mimeType: "text/plain", buffer: Buffer.from(text) });
}

/** A script in the page cannot create the entry of a folder. */
async function dropFolder(page: Page, folder: string): Promise<void> {
  const { x, y } = (await page.getByText("Drop documents").boundingBox())!;
  const browser = await page.context().newCDPSession(page);
  const data = { items: [], files: [folder], dragOperationsMask: 1 };
  for (const type of ["dragEnter", "dragOver", "drop"] as const) {
    await browser.send("Input.dispatchDragEvent", { type, x, y, data });
  }
}

tourTest(
  "a dropped folder answers a question in the upper half of the page",
  async ({ page, open, cluster }) => {
    const folder = join(cluster.folder, "office");
    mkdirSync(join(folder, "guides"), { recursive: true });
    writeFileSync(join(folder, "guides/manual.md"), MANUAL.replace("\f", ""));
    writeFileSync(join(folder, "disk.html"), "<h1>Disks</h1><p>The disk is full.</p>");
    writeFileSync(join(folder, "damaged.pdf"), "not a PDF");
    writeFileSync(join(folder, "offer.eml"), "Subject: Offer\nContent-Type: video/mp4; name=a.mp4\n\nvideo");
    writeFileSync(join(folder, ".secret.md"), "hidden");
    await page.setViewportSize({ width: 1280, height: 850 });
    await open("#/import");
    await dropFolder(page, folder);
    await clickButton(page, "Create collection and import");
    await waitForText(page, "Imported 3 documents.");
    assert.deepEqual(await columnTexts(page, "Skipped files", "File"), ["office/damaged.pdf"]);
    assert.deepEqual(await columnTexts(page, "Incomplete files", "File"), ["office/offer.eml"]);

    await page.getByRole("link", { name: "Search" }).click();
    await page.getByLabel("Meaning").fill("jazz quiz");
    await page.getByLabel("Words").fill("Zuzu");
    await clickButton(page, "Search");
    const best = page.getByRole("listitem").first();
    assert.match(
      await best.innerText(),
      /office\/guides\/manual.md.*Jazz club · line 28.*Buzz Zuzu for a jazz quiz\./s,
    );
    assert.doesNotMatch(await best.innerText(), /[#*[]/);
    assert.deepEqual(await best.locator("mark").allTextContents(), ["Zuzu"]);
    const { y } = (await best.boundingBox())!;
    assert(y < 850 / 2, `the first hit starts at ${y} px`);
    await checkPage(page, "search-passages");
  },
);

consoleTest(
  "a document continues after a failure, and replaces all its parts",
  async ({ page, open, db }) => {
    await open("#/import");
    await chooseFile(page, "a & b.md", FILLER.repeat(300));
    await page.getByLabel("Model").selectOption("None");
    await checkPage(page, "documents-preview");
    await page.route("**/documents/convert*", (route) => route.abort(), { times: 1 });
    await clickButton(page, "Create collection and import");
    await waitForText(page, "The import stopped at a & b.md.");
    await checkPage(page, "documents-stopped");
    await clickButton(page, "Continue");
    await waitForText(page, "Imported 1 document.");
    const documents = db.collection("documents");
    assert((await documents.count()) > 1);

    await documents.upsert([{ key: "comment", payload: { file: "a & b.md" } }]);
    await db.call("records/patch", {
      collection: "documents",
      patches: { patches: [{ key: "a & b.md", set: { team: "sales" } }] },
    });
    await clickButton(page, "Import other files");
    await chooseFile(page, "a & b.md", "Short");
    await clickButton(page, "Import documents");
    await waitForText(page, "Imported 1 document.");
    assert.equal(await documents.count(), 2);
    const { text, team } = (await documents.get(["a & b.md"]))[0]!.payload;
    assert.deepEqual([text, team], ["Short", "sales"]);

    await documents.upsert([{ key: "kept.md", payload: { text: "Old", ingest: { path: "kept.md" } } }]);
    await clickButton(page, "Import other files");
    await chooseFile(page, "kept.md", "New");
    await clickButton(page, "Import documents");
    await waitForText(page, /maintains this file/);
    assert.equal((await documents.get(["kept.md"]))[0]!.payload.text, "Old");
  },
);

consoleTest("a hit shows its text as it is", async ({ page, open, db }) => {
  const files = {
    "a.html": "Delivery is <s>not</s> included",
    "b.txt": "Delivery\n- 18 degrees *now*",
    "c.py": "def _deliver_all(): pass",
  };
  await open("#/import");
  await page.getByLabel("Choose files").setInputFiles(
    Object.entries(files).map(([name, text]) => ({
      name,
      mimeType: "text/plain",
      buffer: Buffer.from(text),
    })),
  );
  await clickButton(page, "Create collection and import");
  await waitForText(page, "Imported 3 documents.");
  const { collection } = await db.call("collections/get", { name: "documents" });
  assert(collection!.spec!.analyzers.text!.code);
  await open("#/collections/documents/search?meaning=delivery");
  await waitForText(page, /- 18 degrees \*now\*/);
  assert.deepEqual(await page.locator("del").allTextContents(), ["not"]);
});

consoleTest(
  "a record with passages is cited, edited, compared, mapped and exported",
  async ({ t, page, open, db, cluster }) => {
    const spec = {
      partitions: 1,
      vectors: { default: { embedding: { model: "letters", fields: ["text"] } } },
    };
    const notes = await db.createCollection("notes", spec);
    const texts = ["Short", MANUAL, FILLER.repeat(12), "The disk is full"];
    await notes.upsert(texts.map((text, key) => ({ key, payload: { text } })));
    await open("#/collections/notes/search?meaning=jazz+quiz");
    await waitForText(page, "Jazz club · page 2");
    await clickButton(page, "1");
    await clickButton(page, "Edit");
    await page.getByLabel("Payload as JSON").fill(JSON.stringify({ text: MANUAL.replace("Zuzu", "Izzy") }));
    await clickButton(page, "Save");
    await waitForText(page, "Buzz **Izzy** for a [jazz quiz](quiz.md).");
    await page.getByRole("link", { name: "Find similar" }).click();
    await waitForText(page, /^3 hits in/);
    await page.getByRole("link", { name: "Vector map" }).click();
    await page.getByRole("img", { name: "4 points in view" }).waitFor();

    await page.getByRole("link", { name: "Records", exact: true }).click();
    await clickButton(page, "Export");
    const [download] = await Promise.all([page.waitForEvent("download"), clickButton(page, "Download")]);
    await open("#/import");
    await chooseFile(page, "copy.jsonl", readFileSync(await download.path(), "utf8"));
    await clickButton(page, "Create collection and import");
    await waitForText(page, "Imported 4 rows.");
    const [before] = await notes.get([1], { with_vectors: true });
    const [after] = await db.collection("copy").get([1], { with_vectors: true });
    assert("spans" in before!.vectors.default!);
    assert.deepEqual(after!.vectors, before!.vectors);

    // A collection with the same embedding stores the exported passages without the model.
    await db.createCollection("restored", spec);
    cluster.endpoint.failingModel = "letters";
    t.after(() => (cluster.endpoint.failingModel = undefined));
    await clickButton(page, "Back to the preview");
    await page.getByLabel("Collection", { exact: true }).fill("restored");
    await clickButton(page, "Import records");
    await waitForText(page, "Imported 4 rows.");
  },
);
