#!/usr/bin/env bash
# office-oxide 0.1.15 applies some number formats of a sheet, but turns a duration into a date and a time into a fraction.
#
# Expected: the text of an XLSX file has the displayed values, as it does for 1.23E+03.
# Behavior: 36:00 hours become 1900-01-01 12:00:00, the time 12:00 becomes 0.5, and the postal code 01234 loses its zero.
# Relevance: time sheets and address lists are indexed with other values than their readers see.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check office-oxide==0.1.15 openpyxl==3.1.5

"$folder/venv/bin/python" - "$folder/hours.xlsx" <<'END'
import sys

import office_oxide
import openpyxl

cells = [(1234.5, "0.00E+00", "1.23E+03"), (1.5, "[h]:mm", "36:00"), (0.5, "h:mm", "12:00"), (1234, "00000", "01234")]
workbook = openpyxl.Workbook()
for row, (value, code, _) in enumerate(cells, 1):
    workbook.active.cell(row, 1, value).number_format = code
workbook.save(sys.argv[1])

returned = office_oxide.extract_text(sys.argv[1]).splitlines()[1:]
for (_, code, displayed), text in zip(cells, returned):
    print(f"format {code}, displayed: {displayed}, returned: {text}")
assert returned == ["1.23E+03", "1900-01-01 12:00:00", "0.5", "1234"], "the values have changed"
END
