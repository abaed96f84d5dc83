// Removes the signs of Markdown from an excerpt. An excerpt can start within any element, or not be Markdown
// at all. A parser would damage such text, for example `count(*) + count(*)` and `__init__`. The signs
// of a strike remain, because they change the meaning.

const FENCE = /^ *(?:```|~~~)[^\s`]* *$/;
/** A horizontal rule, the underline of a heading, or the line below the header of a table. */
const RULE = /^(?=.*(?:---|===|\*\*\*))[-=*|: ]+$/;
const LINK = /!?(?<![\w\]])\[([^[\]]*)\]\((?:[^()\s]|\([^()\s]*\))*(?: "[^"]*")?(?:\)|$)/g;
/** Code, or emphasis that starts and ends at the border of a word. */
const SPAN = /(`+)([^`]+)\1|(?<![^\s("])(\*{1,3}|_)(?![\s*_),.])(.+?)(?<![\s*(])\3(?![\w*])/gs;

function stripLine(line: string): string {
  return line
    .replace(/^(?:> )*(?:#{1,6} +)?/, "")
    .replace(/^( *)[-*+] /, "$1• ")
    .replace(/^\|(.*?)(?:\| *)?$/, (_, cells: string) => cells.replaceAll(/ *\| */g, " · ").trim());
}

function stripSpans(text: string): string {
  return text.replace(SPAN, (_match, _ticks, code, _sign, inner) => code ?? stripSpans(inner));
}

/** Removes the signs that the server adds to the text of another format, except those of a strike. */
export function withoutHeadingSigns(text: string): string {
  return text
    .replace(/^(?:#{1,6} |\\(?=[#`~])|```$)/gm, "")
    .replace(/[\n\f]{2,}/g, "\n")
    .trim();
}

/** Returns one line for each paragraph, item and line of code. The caller limits the length of `markdown`. */
export function plainText(markdown: string): string {
  // The blocks at odd positions are code.
  const blocks: string[][] = [[]];
  for (const line of markdown.split(/\r?\n|\f/)) {
    if (!FENCE.test(line)) {
      blocks.at(-1)!.push(line);
    } else {
      blocks.push([]);
    }
  }
  // A blank line follows a closing fence, so this excerpt starts within code.
  if (blocks[1]?.[0] === "") {
    blocks.unshift([]);
  }
  const texts = blocks.map((lines, index) => (index % 2 ? lines.join("\n") : stripProse(lines)));
  return texts
    .join("\n")
    .replace(/\n{2,}/g, "\n")
    .trim();
}

function stripProse(lines: string[]): string {
  const text = lines
    .filter((line) => !RULE.test(line))
    .map(stripLine)
    .join("\n");
  // A line that continues a sentence would wrap twice.
  return stripSpans(text.replace(LINK, "$1")).replace(/(?<=.{60})\n *(?=\p{Ll})(?!.* · )/gu, " ");
}
