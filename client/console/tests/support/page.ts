// The checks that apply to each page.

import assert from "node:assert/strict";
import { join } from "node:path";

import axe from "axe-core";
import type { BrowserContext, Page } from "playwright-core";

const WCAG_AA = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"];
/** The themes differ only in their colours. */
const COLOR_RULES = ["color-contrast", "link-in-text-block"];
const PHONE = { width: 380, height: 800 };
const DESKTOP = { width: 1600, height: 1000 };
const ALL_VARIANTS = [
  [PHONE, "light"],
  [DESKTOP, "dark"],
  [PHONE, "dark"],
  [DESKTOP, "light"],
] as const;
/** The first two contain each width and each theme. */
const VARIANTS = process.env.CONSOLE_SHORT ? ALL_VARIANTS.slice(0, 2) : ALL_VARIANTS;

/** Returns a list that receives script errors, violations of the security policy and foreign requests. */
export function watchForProblems(context: BrowserContext): string[] {
  const problems: string[] = [];
  let origin = "";
  context.on("weberror", (error) => problems.push(`script error: ${error.error().stack ?? error.error()}`));
  context.on("console", (message) => {
    if (/Content.Security.Policy/i.test(message.text())) {
      problems.push(message.text());
    }
  });
  context.on("request", (request) => {
    const url = new URL(request.url());
    if (request.isNavigationRequest() && url.hostname === "127.0.0.1") {
      origin = url.origin;
    } else if (url.origin !== origin) {
      problems.push(`request to another host: ${url}`);
    }
  });
  return problems;
}

/** Checks the accessibility and the width of the page in both themes, on a phone and on a large screen. */
export async function checkPage(page: Page, name: string): Promise<void> {
  const original = page.viewportSize()!;
  const problems = [];
  // The security policy rejects a script element, but does not apply to the debugger.
  if (!(await page.evaluate(() => "axe" in window))) {
    await page.evaluate(axe.source);
  }
  for (const [viewport, colorScheme] of VARIANTS) {
    await page.setViewportSize(viewport);
    const variant = `${name}-${colorScheme}-${viewport.width}`;
    await page.emulateMedia({ colorScheme });
    await page.evaluate(waitForLayout);
    const found = await page.evaluate(findViolations, colorScheme === "light" ? WCAG_AA : COLOR_RULES);
    problems.push(...found.map((problem) => `${variant}: ${problem}`));
    await saveScreenshot(page, variant);
  }
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize(original);
  assert(problems.length === 0, problems.join("\n"));
}

export async function saveScreenshot(page: Page, name: string): Promise<void> {
  const folder = process.env.CONSOLE_SCREENSHOTS;
  if (folder) {
    const fullPage = (await page.locator("dialog[open]").count()) === 0;
    // Fixed elements would otherwise appear in the middle of the picture.
    await page.evaluate(() => scrollTo(0, 0));
    await page.screenshot({ path: join(folder, `${name}.png`), fullPage, caret: "initial" });
  }
}

/** Runs in the page. A resize reaches a chart through an observer, a render and an effect. */
async function waitForLayout(): Promise<void> {
  for (let frame = 0; frame < 4; frame++) {
    await new Promise(requestAnimationFrame);
  }
  const finite = document.getAnimations().filter(({ effect }) => effect?.getTiming().iterations !== Infinity);
  finite.forEach((animation) => animation.finish());
}

/** Runs in the page. */
async function findViolations(runOnly: string[]): Promise<string[]> {
  const checker = (window as unknown as { axe: typeof axe }).axe;
  const { violations } = await checker.run({ runOnly, resultTypes: ["violations"], preload: false });
  const problems = violations.flatMap(({ id, nodes }) =>
    nodes.slice(0, 3).map((node) => `${id} at ${node.target}: ${node.failureSummary}`),
  );
  for (const element of document.querySelectorAll("html, dialog[open]")) {
    if (element.scrollWidth > element.clientWidth) {
      problems.push(`<${element.localName}> overflows by ${element.scrollWidth - element.clientWidth} px`);
    }
  }
  return problems;
}

/** Returns the cells below a header of the table with this label. */
export function columnTexts(page: Page, table: string, header: string): Promise<string[]> {
  return page
    .getByRole("table", { name: table, exact: true })
    .evaluate((element: HTMLTableElement, header) => {
      const [headers, ...rows] = [...element.rows].map((row) =>
        [...row.cells].map((cell) => cell.textContent),
      );
      return rows.map((cells) => cells[headers!.indexOf(header)]!);
    }, header);
}
