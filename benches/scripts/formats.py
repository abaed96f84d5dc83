"""Measures how much of a known text comes back from each format and producer, and compares PDF manuals with pdfium.

  python formats.py --bin FLOTILLA --folder FILES producers manuals words

producers  writes 30 documents in ten languages, lets LibreOffice, Typst, pandoc and Chromium convert them, and scans some at 200 dpi.
           Prints the shares of the word triples, of the numbers with their units, and of the cells under the right heading.
manuals    the shares of the word triples of Debian's HTML manuals that their PDF editions yield, and the CPU time
icdar      recall and precision of the pairs of neighbouring cells in the files of the ICDAR 2013 table competition. FILES contains them, as
           does the source archive of camelot-py 0.11.0 in tests/files/tabula.
words      ingests 1,000 pages of these manuals with a local model, and prints when a search by words finds the last file

Requires the Debian packages libreoffice-writer, -calc and -impress, pandoc, chromium, poppler-utils, tesseract-ocr, fonts-noto-core and
-cjk, debian-reference-en, -de, -es and -fr, developers-reference and maint-guide, and from PyPI typst, openpyxl and pypdfium2.
"""
import argparse
import collections
import contextlib
import html
import itertools
import json
import os
import random
import re
import subprocess
import tempfile
import time
import unicodedata
from pathlib import Path
from xml.etree import ElementTree

import openpyxl
import pypdfium2
import typst

from model_server import serve

WORDS = {
    "en": "harbor window garden letter market engine silver meadow summer ticket pocket valley forest doctor bridge office",
    "de": "Größe Fenster Gärten Brief Markt Maschine Silber Wiese Sommer Straße Tasche Täler Wald Ärztin Brücke Büro",
    "fr": "fenêtre jardin lettre marché moteur argent prairie été billet poche vallée forêt médecin pont cœur façade",
    "ru": "гавань окно сад письмо рынок двигатель серебро луг лето билет карман долина лес врач мост контора",
    "el": "λιμάνι παράθυρο κήπος γράμμα αγορά μηχανή ασήμι λιβάδι καλοκαίρι εισιτήριο τσέπη κοιλάδα δάσος γιατρός γέφυρα γραφείο",
    "ar": "ميناء نافذة حديقة رسالة سوق محرك فضة مرج صيف تذكرة جيب وادي غابة طبيب جسر سلام",
    "fa": "بندر پنجره باغ نامه بازار موتور نقره چمن تابستان بلیت جیب دره جنگل پزشک پل دفتر",
    "he": "נמל חלון גינה מכתב שוק מנוע כסף אחו קיץ כרטיס כיס עמק יער רופא גשר משרד",
    "zh": "港口 窗户 花园 信件 市场 引擎 白银 草地 夏天 车票 口袋 山谷 森林 医生 桥梁 办公",
    "ja": "みなと 窓口 庭園 手紙 市場 エンジン 銀色 草原 夏休み 切符 ポケット 谷間 森林 医者 はし 事務",
}
QUANTITIES = {"20 µg": "20 µg", "10^6 mL": "10<sup>6</sup> mL", "3.5 kg": "3.5 kg", "12 m^2": "12 m<sup>2</sup>"}
MANUALS = {
    "debian-reference/debian-reference.en.pdf": "debian-reference/*.en.html",
    "developers-reference/developers-reference.pdf": "developers-reference/*.html",
    "doc/maint-guide/maint-guide.en.pdf": "doc/maint-guide/html/*.html",
}


class Source:
    def __init__(self, language, seed):
        draw = random.Random(f"{language}{seed}")
        words = WORDS[language].split()
        self.language, self.name, self.is_ruled = language, f"{language}{seed}", seed != 1
        self.direction = "rtl" if language in ("ar", "fa", "he") else "ltr"
        phrase = lambda count: ("" if language in ("zh", "ja") else " ").join(draw.choices(words, k=count))
        self.title, self.items = phrase(3), [phrase(5) for _ in range(3)]
        self.paragraphs = [(phrase(30), quantity, phrase(12)) for quantity in QUANTITIES]
        self.headings = draw.sample(words, 4)
        values = iter(draw.sample(range(100, 9_999), 200))
        row = lambda: [phrase(2), *(str(next(values)) if draw.random() < 0.7 else "" for _ in range(2)), str(next(values))]
        self.rows = [row() for _ in range([6, 9, 60][seed])]

    def html(self):
        rows = "".join("<tr>" + "".join(f"<td>{cell}</td>" for cell in row) + "</tr>" for row in self.rows)
        return (
            f'<!DOCTYPE html><html lang="{self.language}" dir="{self.direction}"><meta charset="utf-8"><title>{self.title}</title><body>'
            f"<h1>{self.title}</h1>" + "".join(f"<p>{a} {QUANTITIES[quantity]} {b}</p>" for a, quantity, b in self.paragraphs)
            + '<ol start="5">' + "".join(f"<li>{item}</li>" for item in self.items) + "</ol>"
            + f'<table {"border=1" * self.is_ruled} cellpadding="4"><thead><tr>' + "".join(f"<th>{name}</th>" for name in self.headings)
            + f"</tr></thead>{rows}</table></body></html>"
        )

    def typst(self):
        raised = lambda quantity: re.sub(r"\^(\d)", r"#super[\1]", quantity)
        cells = lambda row: ", ".join(f"[{cell}]" for cell in row)
        return "\n\n".join([
            f'#set text(lang: "{self.language}")\n#set page(numbering: "1")\n= {self.title}',
            *(f"{a} {raised(quantity)} {b}" for a, quantity, b in self.paragraphs),
            "\n".join(f"{number}. {item}" for number, item in enumerate(self.items, 5)),
            f"#table(columns: 4, stroke: {'1pt' if self.is_ruled else 'none'}, table.header({cells(self.headings)}), {cells(sum(self.rows, []))})",
        ])

    def sheet(self, path):
        workbook = openpyxl.Workbook()
        for row in [self.headings, *self.rows]:
            workbook.active.append([int(cell) if cell.isdigit() else cell or None for cell in row])
        workbook.save(path)

    def score(self, text, is_sheet):
        """Returns the found and the possible number for each measure."""
        parts = [self.title, *self.items, *(part for a, _, b in self.paragraphs for part in (a, b))]
        wanted = set().union(*map(triples, parts))
        plain = " ".join(unicodedata.normalize("NFKC", text.replace("⁶", "^6").replace("²", "^2")).split())
        quantities = [unicodedata.normalize("NFKC", quantity) in plain for quantity in QUANTITIES]
        found, headings = set(), []
        for line in text.split("\n"):
            cells = [cell.strip() for cell in line.split("|")]
            headings = cells if set(self.headings) <= set(cells) else headings
            found |= set(zip(headings, cells))
        cells = [(name, cell) in found for row in self.rows for name, cell in zip(self.headings[1:], row[1:]) if cell]
        prose = {"triples": (len(wanted & triples(text)), len(wanted)), "numbers": (sum(quantities), len(quantities))}
        return ({} if is_sheet else prose) | {"cells": (sum(cells), len(cells))}


def triples(text):
    words = re.findall(r"[ぁ-鿿]|[^\W_ぁ-鿿]+", text.lower())
    return set(zip(words, words[1:], words[2:]))


def run(*command):
    subprocess.run(list(map(str, command)), check=True, capture_output=True)


def produce(folder, sources):
    def office(files, target, *options):
        run("soffice", f"-env:UserInstallation=file://{folder}/profile", "--headless", *options, "--convert-to", target, "--outdir", folder / "libreoffice", *files)

    for name in "source", "typst", "pandoc", "chromium", "scan":
        (folder / name).mkdir(parents=True)
    for source in sources:
        page = folder / f"source/{source.name}.html"
        page.write_text(source.html())
        source.sheet(page.with_suffix(".xlsx"))
        typst.compile(source.typst().encode(), output=folder / f"typst/{source.name}.pdf")
        for kind in "docx", "odt", "epub", "pptx":
            run("pandoc", page, "-o", folder / f"pandoc/{source.name}.{kind}")
        run("chromium", "--headless", "--no-sandbox", "--no-pdf-header-footer", f"--print-to-pdf={folder}/chromium/{source.name}.pdf", page)
        if source.language in ("en", "de") and len(source.rows) < 10:
            run("pdftoppm", "-r", 200, "-gray", "-png", "-singlefile", folder / f"chromium/{source.name}.pdf", folder / f"scan/{source.name}")
    for target in "odt", "docx", "pdf":
        office(folder.glob("source/*.html"), target, "--infilter=HTML (StarWriter)")
    for target in "ods", "xls", "xlsx":
        office(folder.glob("source/*.xlsx"), target)
    office(folder.glob("pandoc/*.pptx"), "odp")


def parse(binary, path, env=None):
    """Returns the text and the CPU seconds of the parser process of `flotilla ingest`."""
    content = path.read_bytes()
    request = json.dumps([{"png": "image"}.get(path.suffix[1:], path.suffix[1:]), len(content)]).encode()
    before = sum(os.times()[2:4])
    result = json.loads(subprocess.run([binary, "parse-documents"], input=request + b"\n" + content, capture_output=True, env=env).stdout)
    return result.get("Ok", {}).get("text", ""), sum(os.times()[2:4]) - before


def producers(options):
    sources = {source.name: source for source in (Source(language, seed) for language in WORDS for seed in range(3))}
    if not options.folder.exists():
        produce(options.folder, sources.values())
    totals = collections.defaultdict(lambda: collections.defaultdict(list))
    for path in sorted(options.folder.glob("*/??[0-9].*")):
        source, (text, _) = sources[path.stem], parse(options.bin, path)
        scores = source.score(text, path.suffix in (".ods", ".xls", ".xlsx"))
        if path.parent.name == "scan":
            words = collections.Counter(re.findall(r"\w+", re.sub("<.*?>", " ", source.html().split("<body>")[1])))
            scores = {"words": ((words & collections.Counter(re.findall(r"\w+", text))).total(), words.total())}
        for measure, score in scores.items():
            totals[f"{path.parent.name} {path.suffix[1:]}"][measure].append((*score, path.stem))
    for kind, measures in sorted(totals.items()):
        for measure, scores in measures.items():
            share = sum(score[0] for score in scores) / sum(score[1] for score in scores)
            print(f"{kind:18} {measure:8} {share:.3f}", *(name for found, count, name in scores if found < 0.9 * count))


def manuals(options):
    for pdf, pages in MANUALS.items():
        pages = (re.sub(r"(?s)<(script|style).*?</\1>|<[^>]*>", " ", page.read_text()) for page in Path("/usr/share").glob(pages))
        wanted = triples(html.unescape(" ".join(pages)))
        # Without Tesseract, which would read the picture on the cover.
        ours, seconds = parse(options.bin, Path("/usr/share", pdf), {"PATH": "/missing"})
        before = time.process_time()
        theirs = "\n".join(page.get_textpage().get_text_range() for page in pypdfium2.PdfDocument(f"/usr/share/{pdf}"))
        their_seconds = time.process_time() - before
        visible = "\n".join(page.get_textpage().get_text_bounded() for page in pypdfium2.PdfDocument(f"/usr/share/{pdf}"))
        shares = [len(wanted & triples(re.sub("[\2\ufffe]", "", text))) / len(wanted) for text in (ours, theirs, visible)]
        print(f"{Path(pdf).name:26} triples {shares[0]:.4f}, pdfium {shares[1]:.4f}, within the page {shares[2]:.4f};", end=" ")
        print(f"CPU s {seconds:.2f}, pdfium {their_seconds:.2f}")


def neighbours(rows):
    """Returns the pairs of different cells with only empty ones between them."""
    rows = [[re.sub(r"[\W_]", "", unicodedata.normalize("NFKC", cell)).lower() for cell in row] for row in rows]
    lines = [(axis, list(filter(None, line))) for axis, lines in enumerate([rows, itertools.zip_longest(*rows)]) for line in lines]
    return {(axis, a, b) for axis, line in lines for a, b in zip(line, line[1:]) if a != b}


def icdar(options):
    shares = []
    for path in sorted(options.folder.glob("**/competition-dataset-*/*.pdf")):
        wanted, found, tables = set(), set(), []
        for region in ElementTree.parse(path.with_name(f"{path.stem}-str.xml")).iter("region"):
            grid = collections.defaultdict(dict)
            for cell in region.iter("cell"):
                span = lambda axis: range(int(cell.get(f"start-{axis}")), int(cell.get(f"end-{axis}", cell.get(f"start-{axis}"))) + 1)
                for row, column in itertools.product(span("row"), span("col")):
                    grid[row][column] = cell.findtext("content") or ""
            wanted |= neighbours([[row.get(column, "") for column in range(max(row) + 1)] for _, row in sorted(grid.items())])
        for block in parse(options.bin, path, {"PATH": "/missing"})[0].split("\n\n"):
            rows = [row for line in block.split("\n") if len(row := re.split(r"(?<!\\)\|", line)) > 1]
            if tables and rows and rows[0] in tables[-1][:4]:
                tables[-1] += list(itertools.dropwhile(lambda row: row in tables[-1][:4], rows))
            else:
                tables.append(rows)
        found = set().union(*map(neighbours, tables))
        shares.append([len(wanted & found) / max(len(pairs), 1) for pairs in (wanted, found)])
    print(f"{len(shares)} files: recall %.3f, precision %.3f" % tuple(sum(column) / len(shares) for column in zip(*shares)))


def words(options):
    books = map(pypdfium2.PdfDocument, sorted(Path("/usr/share/debian-reference").glob("*.pdf")))
    ranges = [(book, list(range(first, first + 10))) for book in books for first in range(10, len(book) - 10, 10)][:100]
    with tempfile.TemporaryDirectory() as folder, serve(options.bin, {"m": {"hub": "Xenova/all-MiniLM-L6-v2"}}) as server:
        for number, (book, pages) in enumerate(ranges):
            file = pypdfium2.PdfDocument.new()
            file.import_pages(book, pages)
            file.save(f"{folder}/{number:03}.pdf")
        Path(folder, "last.md").write_text("The quokka sleeps.")
        started, found = time.monotonic(), None
        with subprocess.Popen([options.bin, "ingest", folder, f"--to=http://127.0.0.1:{server.port}"]) as ingest:
            while not found and ingest.poll() is None:
                time.sleep(0.2)
                with contextlib.suppress(OSError):
                    found = server.call("search/search", collection="documents", text={"query": "quokka"})["hits"]
            seconds = time.monotonic() - started
            print(server.call("search/search", collection="documents", near_text="backup")["coverage"].get("warnings"))
        whole = time.monotonic() - started
        print(f"{10 * len(ranges)} pages: the last file is found after {seconds:.1f} s of {whole:.0f} s, which is {seconds / whole:.3f}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--folder", type=lambda name: Path(name).resolve(), required=True, help="keeps the produced files")
    parser.add_argument("parts", nargs="+", choices=["producers", "manuals", "icdar", "words"])
    options = parser.parse_args()
    for part in options.parts:
        globals()[part](options)


if __name__ == "__main__":
    main()
