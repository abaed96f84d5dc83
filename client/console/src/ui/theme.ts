// The colour scheme, and colours for drawings.

import { persistentStore, Store, useStore } from "../app/store";

const CATEGORY_COUNT = 10;

/** "light", "dark", or empty for the scheme of the operating system. */
export const themeChoice = persistentStore("localStorage", "flotilla.theme");

const systemDark = matchMedia("(prefers-color-scheme: dark)");
const theme = new Store<"light" | "dark">("light");

function applyTheme(): void {
  const isDark = themeChoice.value ? themeChoice.value === "dark" : systemDark.matches;
  const name = isDark ? "dark" : "light";
  document.documentElement.dataset.theme = name;
  theme.set(name);
}

applyTheme();
themeChoice.subscribe(applyTheme);
systemDark.addEventListener("change", applyTheme);

export function useTheme(): "light" | "dark" {
  return useStore(theme);
}

/** The colours have a contrast of 3:1 to the surface: sufficient for graphics, but not for text. */
export function categoryColor(index: number): string {
  return `var(--category-${index % CATEGORY_COUNT})`;
}

/** Converts `var(--token)` to `#rrggbb` in the current theme, because a canvas cannot use CSS variables. */
export function resolveColor(color: string): string {
  const token = color.match(/--[\w-]+/)?.[0];
  const value = token ? getComputedStyle(document.documentElement).getPropertyValue(token).trim() : color;
  return value.replace(/^#(.)(.)(.)$/, "#$1$1$2$2$3$3");
}
