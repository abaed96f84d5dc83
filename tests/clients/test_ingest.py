"""`flotilla ingest` and the page /documents/convert."""

import json
import os
import shutil
import signal
import subprocess
from email.message import EmailMessage
from pathlib import Path

import httpx2
import pytest
from conftest import BINARY, running_server
from document_files import docx, paragraph, pdf
from model_endpoint import ModelEndpoint

MANUAL = pdf(
    r"BT /F 20 Tf 50 700 Td (Manual) Tj /F 10 Tf 0 -40 Td 12 TL [(The) -300 (\001r) 20 (st para-)] TJ (graph) ' ET /X Do",
    "BT /F 14 Tf 50 700 Td (Toner) Tj /F 10 Tf 0 -40 Td (# Replace the cartridge) Tj ET",
)
ENCRYPTED = pdf("", trailer=f"/ID [<00> <00>] /Encrypt << /Filter /Standard /V 1 /R 2 /P -4 /O <{'ab' * 32}> /U <{'cd' * 32}> >>")
HTML = """<meta charset="koi8-r"><title>A &amp; B</title><script>if (a<b) c()</script><div role=navigation><div>Up</div>Next</div>
<h2>Ди<b>ск</b></h2><p>one
two<ul><li>a<li>b</ul><table><tr><th>x<th><p>y<tr><td>1<td>2</table><pre>
# code
  more</pre>"""
ROW = f"<w:tr><w:tc>{paragraph('x')}</w:tc><w:tc>{paragraph('y')}</w:tc></w:tr>"
WORD = docx(paragraph("Plan", properties='<w:pStyle w:val="Kop1"/>') + paragraph("R&amp;", "D") + f"<w:tbl>{ROW}{ROW}</w:tbl>")
FIXTURES = Path(__file__).resolve().parents[2] / "client/documents/fixtures"

http = httpx2.Client(trust_env=False, timeout=60)


@pytest.fixture(scope="module")
def models():
    with ModelEndpoint() as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def url(models):
    with running_server(models.environment("words64", dims=64, retries=0)) as server:
        yield server.url


@pytest.fixture(autouse=True)
def shell(url, models, tmp_path, monkeypatch):
    monkeypatch.setenv("FLOTILLA_URL", url)
    monkeypatch.chdir(tmp_path)
    http.post(f"{url}/v1/collections/delete", json={"name": "documents"})
    models.texts.clear()


def write(files):
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())


def start(*arguments):
    return subprocess.Popen([BINARY, "ingest", "--output=json", *arguments], stdout=subprocess.PIPE, text=True)


def summary(line):
    return {name: value for name, value in json.loads(line).items() if value}


def ingest(folder="docs", *options, **variables):
    command = [BINARY, "ingest", "--output=json", folder, *options]
    result = subprocess.run(command, stdout=subprocess.PIPE, timeout=120, env=os.environ | variables)
    report = summary(result.stdout)
    reasons = {file["reason"] for file in report.get("skipped", []) + report.get("incomplete", [])}
    assert result.returncode == (3 if reasons - {"the file contains no text"} else 0)
    return report


def error(*arguments):
    result = subprocess.run([BINARY, "ingest", *arguments], capture_output=True, text=True, timeout=120)
    assert result.returncode == 1
    return result.stderr


def api(method, **message):
    response = http.post(f"{os.environ['FLOTILLA_URL']}/v1/{method}", json={"collection": "documents", **message})
    assert response.is_success, response.text
    return response.json()


def patch(key, **change):
    api("records/patch", patches={"patches": [{"key": key, **change}]})


def stored():
    return {record["key"]: record["payload"] for record in api("records/scan", with_payload=True)["records"]}


def book(pages):
    return "".join(f"# Page {page}\n{f'topic{page:025} ' * 25}\f\n" for page in pages)


@pytest.mark.parametrize(
    ("name", "content", "title", "text"),
    [
        ("a b.PDF", MANUAL, "Manual", "# Manual\n\nThe first paragraph\n\nαβγ\n\f\n\n## Toner\n\n\\# Replace the cartridge\n\f"),
        ("a.html", HTML.encode("koi8-r"), "A & B", "## Диск\n\none two\n\n- a\n- b\n\nx | y\n1 | 2\n\n```\n# code\n  more\n```"),
        ("a.docx", WORD, "Plan", "# Plan\n\nR&D\n\nx | y\nx | y"),
        ("ä/b.md", "# Größe\n".encode("utf-16"), "Größe", "# Größe\n"),
        ("a/b.py", "# Größe\n".encode("latin-1"), "b.py", "# Größe\n"),
        ("a.xhtml", '<title/><script src="a"/><table><tr><td/><td>a</td><td/><td>10<sup>6</sup>', "a.xhtml", "| a | | 10^6"),
    ],
    ids=["pdf", "html", "docx", "markdown", "code", "xhtml"],
)
def test_page_converts_each_format(url, name, content, title, text):
    response = http.post(f"{url}/documents/convert", params={"file": name}, content=content)
    [record] = response.json()["records"]
    assert record["key"] == name and record["payload"].items() > {"file": name, "title": title, "text": text}.items()


def test_page_rejects_invalid_requests(url):
    page = f"{url}/documents/convert"
    for name, content, reason in [("", b"", "name"), ("a.mp4", b"", "PDF"), ("a.pdf", b"", "damaged"), ("a.md", bytes(2**25 + 1), "33554432")]:
        assert reason in http.post(page, params={"file": name}, content=content).json()["error"]["message"]
    assert http.post(f"{page}?file=a.md", content="a", headers={"origin": "https://other.example"}).status_code == 403


def test_hit_cites_its_page_and_bad_files_are_skipped():
    bad = {"docs/a.docx": WORD[:99], "docs/b.pdf": ENCRYPTED, "docs/c.pdf": pdf("0 0 9 9 re f"), "docs/d.txt": "\0", "docs/e#part=2.md": "e"}
    write(bad | {"docs/manual.pdf": MANUAL, "docs/.gitignore": "build/", "docs/build/a.md": "a", "docs/a.mp4": "", "secret.md": "secret"})
    Path("docs/link.md").symlink_to("../secret.md")
    report = ingest()
    for skipped, file, reason in zip(report.pop("skipped"), bad, ["damaged", "encrypted", "no text", "binary", "name"], strict=True):
        assert skipped["file"] == file and reason in skipped["reason"]
    assert report == {"added": 1, "unsupported": 1, "unsupported_files": ["docs/a.mp4"]}
    [hit] = api("search/search", near_text="replace the cartridge")["hits"]
    assert (hit["record"]["key"], hit["passages"][0]["page"], hit["passages"][0]["heading"]) == ("docs/manual.pdf", 2, "Toner")
    assert "[words64], got `other`" in error("docs", "--model=other")


def test_hits_cite_their_slide_sheet_and_row():
    write({f"docs/{name}": (FIXTURES / name).read_bytes() for name in ("pandoc.pptx", "libreoffice.xls")})
    ingest()
    slide, sheet = (api("search/search", near_text=words)["hits"][0] for words in ("Month Debit Credit June", "row Bolt Item Code"))
    assert (slide["record"]["key"], slide["passages"][0]["page"]) == ("docs/pandoc.pptx", 2)
    assert sheet["passages"][0]["heading"] == "Prices" and "row 2 | Bolt" in sheet["passages"][0]["text"]


def test_each_passage_of_a_table_has_its_headings():
    rows = [("Item", "Count"), *((f"bolt{number}", number) for number in range(300))]
    lines = [f"| {item} | {count} |\n" for item, count in rows]
    write({"docs/a.md": "".join([lines[0], "|---|---|\n", *lines[1:]])})
    write({"docs/b.html": "<table>" + "".join(f"<tr><td>{item}<td>{count}" for item, count in rows)})
    ingest()
    markdown, page = sorted(api("search/search", near_text="bolt", passages={"limit": 100})["hits"], key=lambda hit: hit["record"]["key"])
    assert len(page["passages"]) > 2 and all(passage["text"].startswith("Item | Count\n") for passage in page["passages"])
    assert len(markdown["passages"]) > 2
    for passage in markdown["passages"]:
        headings, row = passage["text"].splitlines(keepends=True)[:2]
        assert headings.startswith("| Item | Count |") and (passage["line"] == 1 or row == lines[passage["line"] - 2])


def test_scans_are_reported_until_tesseract_is_installed():
    scan = (FIXTURES / "scan.png").read_bytes()
    mail = EmailMessage()
    mail["Subject"] = "Scan"
    mail.add_attachment(scan, maintype="image", subtype="png", filename="page.png")
    write({"docs/a.png": scan, "docs/b.eml": bytes(mail)})
    reason = "only an image, install Tesseract for OCR"
    problems = {"incomplete": [{"file": "docs/b.eml", "reason": f"attachment page.png: {reason}"}]}
    assert ingest(PATH="/missing") == {"added": 2, **problems}
    assert ingest(PATH="/missing") == {"unchanged": 2, **problems}
    assert ingest() == {"updated": 2}
    assert ["cells in the final office" in part["text"] for part in stored().values()] == [True, True]


def test_files_of_an_older_parser_are_read_again():
    write({"docs/a.html": "10<sup>6</sup>"})
    ingest()
    patch("docs/a.html", set={"text": "106"}, unset=["ingest.parser", "ingest.file_fields"])
    assert (ingest(), stored()["docs/a.html"]["text"]) == ({"updated": 1}, "10^6")


def test_fields_of_the_run_and_of_the_user_override_those_of_the_file():
    def fields(file):
        return [stored()[file].get(name) for name in ("file", "team", "level", "topic", "author")]

    write({"docs/a.md": "---\nteam: all\nfile: x\ningest: x\ntopic: old\nauthor: Office\n---\none", "docs/b.md": "b"})
    assert ingest("docs/a.md", "--field=team=sales") == {"added": 1}
    assert fields("docs/a.md") == ["docs/a.md", "sales", None, "old", "Office"]
    patch("docs/a.md", set={"level": 2, "author": "Board"})
    write({"docs/a.md": "---\nteam: all\nlevel: 0\ntopic: new\nauthor: Other\n---\ntwo"})
    assert ingest() == {"added": 1, "updated": 1}
    os.rename("docs/a.md", "docs/c.md")
    assert ingest() == {"added": 1, "removed": 1, "unchanged": 1}
    assert fields("docs/c.md") == ["docs/c.md", "sales", 2, "new", "Board"]
    assert ingest("docs/b.md", "--field=level=1") == {"updated": 1}
    assert (fields("docs/b.md")[:3], len(stored())) == (["docs/b.md", None, 1], 2)
    assert "got `file`" in error("docs", "--field=file=x")


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["mv x/a.md x/b.md; echo new > x/a.md"], {"x/a.md": "x/a", "x/b.md": "x/a"}),
        (["mv x/a.md t; mv y/b.md x/a.md; mv t y/b.md"], {"x/a.md": "y/b", "y/b.md": "x/a"}),
        (["mv x/a.md y/b.md"], {"y/b.md": "x/a"}),
        (["mv x/a.md x/c.md; mv y/a.md y/c.md"], {"x/c.md": "x/a", "y/c.md": "y/a"}),
        (["cp x/a.md y/b.md"], {"x/a.md": "x/a", "y/b.md": "y/b"}),
        ([": > y/b.md", "echo new > y/b.md"], {"y/b.md": "y/b"}),
    ],
    ids=["reused name", "swap", "overwrite", "equal files", "copy", "empty"],
)
def test_fields_follow_their_content(commands, expected):
    write({"docs/x/a.md": "a", "docs/y/a.md": "a", "docs/y/b.md": "b"})
    ingest()
    for name in "x/a", "y/a", "y/b":
        patch(f"docs/{name}.md", set={"owner": name})
    for command in commands:
        subprocess.run(command, shell=True, check=True, cwd="docs")
        ingest()
    assert {name: stored()[f"docs/{name}"].get("owner") for name in expected} == expected


def test_runs_for_a_folder_and_for_its_parts_share_their_records():
    write({"docs/x/a.md": "a", "docs/x/b.md": "b", "docs/c.md": "c", "docs/.own/d.md": "d"})
    assert ingest("docs/x/a.md", "--field=team=a") == ingest("docs/.own") == {"added": 1}
    assert ingest() == {"added": 3, "removed": 1}
    assert ingest("docs/x/b.md", "--field=team=b") == {"updated": 1}
    assert ingest("docs/x") == {"unchanged": 2}
    teams = {key: payload.get("team") for key, payload in stored().items()}
    os.rename("docs/x/b.md", "docs/e.md")
    assert (ingest("docs/e.md"), stored()["docs/e.md"]["team"]) == ({"added": 1}, "b")
    assert teams == {".own/d.md": None, "docs/c.md": None, "docs/x/a.md": "a", "docs/x/b.md": "b"}


def test_words_find_their_inflections_in_each_language():
    write({"docs/en.md": "Employees are in the office.", "docs/de.md": "Die Häuser sind am Fluss.", "docs/ru.md": "Он уже говорил с сотрудниками."})
    ingest()
    for word, file, language in [("employee", "en", "english"), ("Haus", "de", "german"), ("сотрудник", "ru", "russian")]:
        [hit] = api("search/search", text={"query": word}, with_payload=True)["hits"]
        assert (hit["record"]["key"], hit["record"]["payload"]["language"]) == (f"docs/{file}.md", language)


def test_stems_follow_the_language_of_each_document():
    def found(word):
        result = api("search/search", text={"query": word}, with_total=True)
        assert int(result.get("total", 0)) == len(result["hits"])
        return sorted(hit["record"]["key"] for hit in result["hits"])

    write({"docs/en.md": "It is at the corner.", "docs/de.md": "Die Corner sind am Fluss.", "docs/short.md": "Corner shops"})
    ingest()
    assert (found("corn"), found("shop"), len(found("corner"))) == (["docs/de.md"], ["docs/short.md"], 3)


def test_passages_are_cited_under_their_question_or_function():
    faq = "".join(f"## Question {word}\n\nAnswer {word}.\n\n" for word in ("pay", "ship", "return"))
    write({"docs/faq.md": faq, "docs/other.md": "An iterable class is a class that is iterable."})
    ingest()
    write({"docs/a.py": "# Copyright\ndef first():\n    pass\n\ndef values(self):\n    return self._iterable_class\n"})
    ingest()
    code = api("search/search", text={"query": "_iterable_class"}, passages={})["hits"][0]
    answer = api("search/search", near_text="Question ship")["hits"][0]
    assert [hit["passages"][0]["heading"] for hit in (code, answer)] == ["def values(self)", "Question ship"]


def test_summary_names_a_guessed_encoding_and_the_option_overrides_it():
    write({"docs/a.txt": "Москва и Санкт-Петербург".encode("cp1251"), "docs/b.txt": "Größe"})
    assert ingest() == {"added": 2, "guessed_encodings": {"docs/a.txt": "windows-1251"}}
    assert ingest("docs", "--encoding=koi8-r") == {"updated": 1, "unchanged": 1}
    assert [part["text"][:5] for part in stored().values()] == ["лНЯЙБ", "Größe"]
    assert "got `other`" in error("docs", "--encoding=other")


def test_unreadable_file_loses_its_text_and_keeps_the_fields_of_the_user():
    write({"docs/a.pdf": MANUAL, "docs/b.pdf": MANUAL})
    ingest()
    patch("docs/a.pdf", set={"team": "sales"})
    write({"docs/a.pdf": ENCRYPTED, "docs/b.pdf": ENCRYPTED})
    assert [ingest().get("removed") for _ in range(2)] == [2, None]
    assert [sorted(payload) for payload in stored().values()] == [["file", "ingest", "team"]]
    write({"docs/a.pdf": MANUAL})
    assert (ingest()["updated"], stored()["docs/a.pdf"]["team"]) == (1, "sales")


def test_large_folder_is_searchable_by_words_before_the_model_has_finished(models):
    write({"docs/first.md": "first"})
    ingest()
    [vector] = (record["vectors"]["default"] for record in api("records/scan", with_vectors=True)["records"])
    write({f"docs/{number}.md": f"file{number}" for number in range(10)})
    models.fault = "slow"
    with subprocess.Popen([BINARY, "ingest", "docs"], stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("waiting for the model" in line for line in process.stderr)
            assert [hit["record"]["key"] for hit in api("search/search", text={"query": "file9"})["hits"]] == ["docs/9.md"]
            warnings = api("search/search", vector=vector)["coverage"]["warnings"]
            assert warnings == ["the model has yet to embed 10 of the records, so hits may be missing"]
        finally:
            models.fault = None
        assert process.wait(120) == 0
    result = api("search/search", vector=vector, limit=20)
    assert (len(result["hits"]), result["coverage"].get("warnings", [])) == (11, [])


def test_rejected_and_empty_texts_block_no_other_file():
    write({"docs/a.html": "<script>a()</script>", "docs/b.md": "unreadable", "docs/c.md": "c"})
    report = ingest()
    assert [skipped["file"] for skipped in report.pop("skipped")] == ["docs/a.html", "docs/b.md"]
    assert (report, list(stored())) == ({"added": 1}, ["docs/c.md"])


def test_only_new_texts_are_embedded(models):
    write({"docs/a.md": book(range(9)), "docs/b.md": "one", "docs/c.md": "c", "docs/d.md": "d"})
    assert ingest() == {"added": 4}
    models.texts.clear()
    write({"docs/b.md": "two", "docs/d.md": ""})
    os.utime("docs/c.md", (1, 1))
    os.rename("docs/a.md", "docs/z.md")
    assert ingest("./docs/") == {"added": 1, "updated": 1, "removed": 2, "unchanged": 1}
    assert stored()["docs/c.md"]["ingest"]["modified_us"] == 1_000_000
    os.rename("docs", "moved")
    assert ingest("moved") == {"added": 3, "removed": 3}
    assert ingest("moved") == {"unchanged": 3}
    assert (list(stored()), models.texts) == (["moved/b.md", "moved/c.md", "moved/z.md"], [("words64", "two")])


def test_records_of_other_sources_and_of_a_missing_folder_remain():
    write({"docs/a.pdf": MANUAL, "other/docs/a.pdf": MANUAL, "third/docs/b.md": "b"})
    assert ingest() == ingest("other/docs") == {"added": 1}
    api("records/upsert", records=[{"key": "docs/own.md", "payload": {"text": "own"}}])
    before = stored()
    write({"docs/own.md": "file"})
    assert len(ingest()["skipped"]) == 1
    shutil.rmtree("docs")
    assert "cannot read the folder docs" in error("docs")
    assert ingest("third/docs") == {"added": 1}
    assert list(stored()) == [*before, "third/docs/b.md"] and before.items() <= stored().items()
    os.mkdir("docs")
    assert (ingest(), "docs/a.pdf" in stored(), len(stored())) == ({"removed": 1}, False, 3)


def test_long_file_is_stored_whole_and_keeps_its_parts(models):
    write({"docs/a.md": book(range(1, 500)) + "unreadable"})
    assert "docs/a.md#part=" in ingest()["skipped"][0]["reason"]
    assert not stored()
    write({"docs/a.md": book(range(1, 500))})
    assert ingest() == {"added": 1}

    models.texts.clear()
    write({"docs/a.md": book([*range(1000, 1200), *range(1, 500)])})
    assert ingest() == {"updated": 1}
    assert not any("# Page 499" in text for _, text in models.texts)
    parts = sorted(stored().values(), key=lambda part: part["origin"]["start"])
    assert "".join(part["text"] for part in parts) == Path("docs/a.md").read_text()
    [hit] = api("search/search", near_text=book([450]))["hits"]
    assert [hit["passages"][0][name] for name in ("heading", "page", "line")] == ["Page 450", 650, 1299]
    write({"docs/a.md": "short"})
    assert (ingest(), list(stored())) == ({"updated": 1}, ["docs/a.md"])
    write({"docs/a.md": book(range(1, 500)) + "unreadable"})
    assert (ingest()["removed"], stored()) == (1, {})


def test_killed_parser_costs_one_file(models):
    write({"docs/a.md": "a", "docs/b.md": book(range(140)), "docs/c.md": "c", "docs/d.md": "d"})
    os.mkdir("empty")
    ingest("empty")
    requests = models.requests
    models.fault = "slow"
    with start("docs") as process:
        try:
            with models.changed:
                assert models.changed.wait_for(lambda: models.requests > requests, 60)
            os.kill(int(subprocess.check_output(["pgrep", "-P", str(process.pid)])), signal.SIGKILL)
        finally:
            models.fault = None
        assert summary(process.stdout.read()) == {"added": 3, "skipped": [{"file": "docs/c.md", "reason": "the parser crashed"}]}


def test_watch_follows_changes():
    write({"docs/a.md": "a", "new/b.md": "b"})
    with start("docs", "--watch") as process:
        try:
            assert summary(process.stdout.readline()) == {"added": 1}
            os.rename("new", "docs/new")
            assert summary(process.stdout.readline()) == {"added": 1, "unchanged": 1}
            os.remove("docs/a.md")
            assert summary(process.stdout.readline()) == {"removed": 1, "unchanged": 1}
        finally:
            process.kill()


def test_one_run_is_one_step_of_an_undo(url):
    def records():
        return http.post(f"{url}/v1/records/scan", json={"collection": "documents", "with_payload": True}).json()["records"]

    write({"docs/a.txt": "one", "docs/b.txt": "two"})
    ingest()
    before = records()
    write({"docs/a.txt": "changed", "docs/c.txt": "three"})
    os.remove("docs/b.txt")
    assert ingest() == {"added": 1, "updated": 1, "removed": 1}
    http.post(f"{url}/v1/collections/undo", json={"name": "documents"}).raise_for_status()
    assert records() == before
