"""An mdBook preprocessor that adds each linked file of the repository to the book, so that the book needs no other site.

The pages link to source code, results and runbooks with relative paths, which work in a clone. In the built book, these links lead to
pages below `repository/`. A Markdown file becomes an ordinary page, another file a code block, and a folder a list of its entries.
"""
import json
import os
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
SOURCE = ROOT / "docs/src"
# Matches fenced code first, so that the links in it remain unchanged.
CODE_OR_LINK = re.compile(r"^ *(?P<fence>`{3,}).*?^ *(?P=fence)$|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)]*)?\)", re.M | re.S)
LANGUAGES = {".json": "json", ".proto": "protobuf", ".py": "python", ".rs": "rust,noplayground", ".sh": "sh", ".toml": "toml",
             ".ts": "typescript", ".yaml": "yaml", ".yml": "yaml"}


def page_of(file):
    """Returns the path of the page that shows a file or folder, relative to the book."""
    if file.is_relative_to(SOURCE):
        return file.relative_to(SOURCE)
    page = Path("repository", file.relative_to(ROOT))
    return page if page.suffix == ".md" else page.with_name(f"{page.name}.md")


def markdown_of(file):
    title = f"# `{file.relative_to(ROOT)}`\n\n"
    if file.is_dir():
        entries = sorted(entry for entry in file.iterdir() if not entry.name.startswith((".", "__pycache__")))
        lines = (f"- [{entry.name}]({file.name}/{entry.name})" if entry.is_file() else f"- {entry.name}/" for entry in entries)
        return title + "\n".join(lines)
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".md":
        return text
    fence = "```" + max(re.findall("`+", text), key=len, default="")
    return f"{title}{fence}{LANGUAGES.get(file.suffix, 'text')}\n{text.rstrip()}\n{fence}\n"


def redirect_links(markdown, file, linked):
    """Returns the Markdown of `file` with links to pages of the book, and adds the files outside of the book to `linked`."""
    def redirect(match):
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            sys.exit(f"{file.relative_to(ROOT)}: the link {match['path']} leads to no file of the repository")
        if not target.is_relative_to(SOURCE):
            linked.add(target)
        path = Path(os.path.relpath(page_of(target), page_of(file).parent))
        return f"]({path.as_posix()}{match['anchor'] or ''})"

    return CODE_OR_LINK.sub(redirect, markdown)


def chapters(items):
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def new_chapter(name, content, page, sub_items=()):
    return {"Chapter": {"name": name, "content": content, "number": None, "sub_items": list(sub_items), "path": page.as_posix(),
                        "source_path": None, "parent_names": []}}


def add_linked_files(book):
    linked = set()
    for chapter in chapters(book["items"]):
        chapter["content"] = redirect_links(chapter["content"], SOURCE / chapter["source_path"], linked)
    contents = {}
    # Added Markdown files and folders link to further files.
    while missing := linked - contents.keys():
        for file in missing:
            contents[file] = redirect_links(markdown_of(file), file, linked)
    names = {file: file.relative_to(ROOT).as_posix() for file in sorted(contents)}
    index = "# Files of the repository\n\nThe pages of this book link to these files.\n\n"
    index += "\n".join(f"- [{name}]({page_of(file).as_posix()})" for file, name in names.items())
    pages = [new_chapter(name, contents[file], page_of(file)) for file, name in names.items()]
    book["items"].append(new_chapter("Files of the repository", index, Path("repository.md"), pages))


if __name__ == "__main__" and sys.argv[1:2] != ["supports"]:
    _context, book = json.load(sys.stdin.buffer)
    add_linked_files(book)
    json.dump(book, sys.stdout)
