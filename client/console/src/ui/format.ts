// Numbers and times for people. The locale is fixed, because all other text is English.

type Numeric = number | bigint;

const COUNT = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const COMPACT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const SIGNIFICANT = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 3 });
/** Decimal, as in the output of the commands. */
const BYTE_UNITS = ["B", "kB", "MB", "GB", "TB", "PB"];
const TIME_UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["min", 60_000],
  ["s", 1_000],
] as const;

export function formatCount(value: Numeric): string {
  return COUNT.format(value);
}

export function formatCompact(value: Numeric): string {
  return COMPACT.format(value);
}

/** Rounds to 3 significant digits, but keeps all digits before the decimal point. */
export function formatNumber(value: Numeric): string {
  return (Math.abs(Number(value)) >= 100 ? COUNT : SIGNIFICANT).format(value);
}

export function formatBytes(bytes: Numeric): string {
  const power = Math.min(Math.floor(Math.log10(Math.max(Number(bytes), 1)) / 3), BYTE_UNITS.length - 1);
  return `${formatNumber(Number(bytes) / 1000 ** power)} ${BYTE_UNITS[power]}`;
}

export function formatDuration(ms: Numeric): string {
  const [unit, size] = TIME_UNITS.find(([, size]) => ms >= size) ?? ["ms", 1];
  return `${formatNumber(Number(ms) / size)} ${unit}`;
}

export function formatSchedule(intervalSeconds: Numeric): string {
  return intervalSeconds ? `every ${formatDuration(Number(intervalSeconds) * 1_000)}` : "no schedule";
}

/** Never rounds an incomplete share up to 100 %. */
export function formatPercent(share: Numeric): string {
  const permille = Math.round(Number(share) * 1000);
  return `${(share < 1 ? Math.min(permille, 999) : permille) / 10}%`;
}

/** Uses the time zone of the browser. */
export function formatTime(unixMs: Numeric): string {
  const options = { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" } as const;
  return new Date(Number(unixMs)).toLocaleString("en-US", options);
}

/** Rounds down to whole units. */
export function formatAge(ms: number): string {
  const [unit, size] = TIME_UNITS.find(([, size]) => ms >= size) ?? ["s", 1_000];
  return `${Math.floor(ms / size)} ${unit}`;
}

export function formatAgo(unixMs: Numeric, nowMs: Numeric): string {
  const elapsedMs = Number(nowMs) - Number(unixMs);
  return elapsedMs < 1_000 ? "just now" : `${formatAge(elapsedMs)} ago`;
}

/** Shortens a name of the audit log, `key ID (OWNER)`, to the owner. */
export function formatCaller(name: string): string {
  return name.replace(/^key \w+ \((.+)\)$/, "$1");
}

/** Replaces the internal suffix in the names of collections that only the history keeps. */
export function plainNames(text: string): string {
  return text.replace(/@~\d+/g, " (kept for undo)");
}

export function plural(count: Numeric, one: string, many = `${one}s`): string {
  return `${formatCount(count)} ${Number(count) === 1 ? one : many}`;
}

export function truncate(text: string, lengthMax: number): string {
  return text.length > lengthMax ? `${text.slice(0, lengthMax).replace(/[\ud800-\udbff]$/, "")}…` : text;
}

/** Adds a capital and a full stop to a message of the server. Keeps a leading field path unchanged. */
export function sentence(text: string): string {
  const capitalized = plainNames(text).replace(/^[a-z](?=[a-z]*(?: |$))/, (letter) => letter.toUpperCase());
  return /[^.?!…]$/.test(text) && text.includes(" ") ? `${capitalized}.` : capitalized;
}
