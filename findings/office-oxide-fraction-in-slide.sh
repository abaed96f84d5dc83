#!/usr/bin/env bash
# office-oxide 0.1.15 extracts the equation 3½ of a slide as 312.
#
# Expected: the text of a PPTX file separates the parts of a fraction, or omits the equation.
# Behavior: the texts within an element of Office Math are joined without a sign, in plain text and in Markdown.
# Relevance: a search index or a language model receives another number, and nothing shows that it was a fraction.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check office-oxide==0.1.15 python-pptx==1.0.2

"$folder/venv/bin/python" - "$folder/recipe.pptx" <<'END'
import sys

import office_oxide
import pptx
from lxml import etree

run = "<m:r><m:t>{}</m:t></m:r>".format
equation = (
    '<a14:m xmlns:a14="http://schemas.microsoft.com/office/drawing/2010/main"'
    ' xmlns:m="http://schemas.openxmlformats.org/officeDocument/2006/math">'
    f"<m:oMath>{run(3)}<m:f><m:num>{run(1)}</m:num><m:den>{run(2)}</m:den></m:f></m:oMath></a14:m>"
)
slides = pptx.Presentation()
paragraph = slides.slides.add_slide(slides.slide_layouts[5]).shapes.title.text_frame.paragraphs[0]
paragraph.text = "Add "
paragraph._p.append(etree.fromstring(equation))
slides.save(sys.argv[1])

texts = [office_oxide.extract_text(sys.argv[1]), office_oxide.to_markdown(sys.argv[1])]
print(f"on the slide: Add 3½, returned: {texts}")
assert texts == ["Add 312", "## Add 312"], "the text has changed"
END
