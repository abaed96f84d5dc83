// Keeps spreadsheets from running a text as a formula. The rule is that of `flotilla export`.

const FORMULA = /^'*(?!-\d+\.?\d*(e[+-]?\d+)?$)([\t\r]|\s*[=+\-@＝＋－＠])/i;

export function escapeFormula(text: string): string {
  return FORMULA.test(text) ? `'${text}` : text;
}

export function isEscapedFormula(text: string): boolean {
  return text.startsWith("'") && FORMULA.test(text);
}

/** Whether a spreadsheet finds a formula in a cell without quotes, if it expects another delimiter. */
export function hasFormulaAfterDelimiter(text: string): boolean {
  const [, ...pieces] = text.split(/[;\t]/);
  return pieces.some((piece) => FORMULA.test(piece));
}
