import type { Page } from "playwright-core";

export function clickButton(page: Page, name: string | RegExp): Promise<void> {
  return page.getByRole("button", { name, exact: true }).click();
}

/** A string must be the whole text of an element. */
export function waitForText(page: Page, text: string | RegExp): Promise<void> {
  return page.getByText(text, { exact: true }).filter({ visible: true }).first().waitFor();
}
