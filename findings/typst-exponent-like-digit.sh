#!/usr/bin/env bash
# In a PDF of Typst 0.15.2, the exponent of 10⁶ has the size, the baseline and the character of an ordinary digit.
#
# Expected: an extractor can recognize an exponent by its character, its size or its position.
# Behavior: by default, `super` selects a raised glyph of the font, which the PDF maps to "6". pypdfium2 5.16.1 returns "106" with
#   equal sizes and baselines. With `typographic: false`, the digit is smaller and higher.
# Relevance: parsers that detect exponents by their geometry store another number. Only the outline of the glyph shows the difference.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check typst==0.15.2 pypdfium2==5.16.1

"$folder/venv/bin/python" - <<'END'
import ctypes

import pypdfium2
import typst
from pypdfium2 import raw


def digits(source):
    """Returns the text of the first three characters, and the set of their sizes and baselines."""
    page = pypdfium2.PdfDocument(typst.compile(source.encode()))[0].get_textpage()
    x, y = ctypes.c_double(), ctypes.c_double()
    geometry = set()
    for index in range(3):
        raw.FPDFText_GetCharOrigin(page, index, x, y)
        geometry.add((round(raw.FPDFText_GetFontSize(page, index), 1), round(y.value, 1)))
    print(f"{source}: {page.get_text_range(0, 3)} {sorted(geometry)}")
    return page.get_text_range(0, 3), len(geometry)


assert digits("10#super[6] cells") == ("106", 1), "the exponent can now be recognized"
assert digits("10#super(typographic: false)[6] cells") == ("106", 2)
END
