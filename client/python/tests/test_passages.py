"""Reads folders as passages."""

import pytest

from flotilla_db import InvalidArgumentError, read_passages


def passages(folder, text, **options):
    (folder / "a.md").write_bytes(text.encode())
    return read_passages(folder, **options)


def test_headings_outside_of_code_start_passages(tmp_path):
    text = "\ufeff\nIntro\r\n# A\n\n## B\n````sh\n```\n# comment\n````\n# C\n```inline```\n#tag\n# D\n"
    assert [(row["line"], row["heading"], row["text"]) for row in passages(tmp_path, text)] == [
        (2, "", "Intro"),
        (3, "B", "# A\n\n## B\n````sh\n```\n# comment\n````"),
        (10, "C", "# C\n```inline```\n#tag"),
        (13, "D", "# D"),
    ]


@pytest.mark.parametrize(
    ("unit", "first"),
    [
        ("One. Two. Go.\n\n", "One. Two. Go."),
        ("It is\nfull. ", "It is\nfull. It is\nfull."),
        ("|a|\n", "|a|\n|a|\n|a|"),
        ("certificate ", "certificate certificate certificate"),
        ("磁盘已满了。", "磁盘已满了。"),
        ("x", "x" * 50),
    ],
)
def test_long_text_is_split_at_best_break_without_loss(unit, first, tmp_path):
    rows = passages(tmp_path, unit * 500, max_tokens=10)
    assert rows[0]["text"] == first
    assert "".join(word for row in rows for word in row["text"].split()) == "".join(unit.split()) * 500
    assert len({row["key"] for row in rows}) == len(rows)


def test_pattern_selects_visible_files(tmp_path):
    for name in ["b/c.md", ".venv/d.md", "e.md/f.txt"]:
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(name)
    assert [row["file"] for row in read_passages(tmp_path)] == [f"{tmp_path}/b/c.md"]
    assert [row["text"] for row in read_passages(tmp_path, "*/*.txt")] == ["e.md/f.txt"]


def test_missing_and_invalid_files_are_errors(tmp_path):
    with pytest.raises(InvalidArgumentError, match="no file in .*absent matches"):
        read_passages(tmp_path / "absent")
    with pytest.raises(InvalidArgumentError, match="max_tokens: must be at least 1, got 0"):
        read_passages(tmp_path, max_tokens=0)
    (tmp_path / "a.md").write_bytes(b"\xff")
    with pytest.raises(InvalidArgumentError, match="a.md is not UTF-8"):
        read_passages(tmp_path)
