/** Joins the names of CSS classes, and skips all other values. */
export function classes(...names: unknown[]): string {
  return names.filter((name) => name && typeof name === "string").join(" ");
}
