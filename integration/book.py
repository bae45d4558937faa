#!/usr/bin/env python3
"""Builds the docs into dist/site with mdBook, and checks the links of the result. `make site` installs the tools and runs it.

The table in docs/README.md is the navigation. Exit codes: 0 built, 1 failed or a link is broken, 2 wrong usage.
"""

import html
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

from links import ABSOLUTE, HEADING, references

ROOT = Path(__file__).resolve().parent.parent
SITE = ROOT / "dist/site"
CONTENTS = "docs/README.md"
# mdbook-mermaid's own script for this looks for theme buttons that mdBook has renamed. A white background suits all themes.
# In a narrow window a diagram scrolls, because it would shrink until nobody can read it.
START_MERMAID = """
const diagrams = '.mermaid { background: white; overflow-x: auto } .mermaid > svg { min-width: 700px }';
document.head.insertAdjacentHTML('beforeend', `<style>${diagrams}</style>`);
mermaid.initialize({ startOnLoad: true, sequence: { mirrorActors: false } });
"""


def collect(source: Path) -> set[str]:
    """Copies the docs and all that they link to. Returns the pages."""
    waiting = {"README.md", *(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/**/*.md"))}
    done: set[str] = set()
    while waiting:
        name = waiting.pop()
        done.add(name)
        original, copy = ROOT / name, source / name
        copy.parent.mkdir(parents=True, exist_ok=True)
        if original.is_dir():
            shutil.copytree(original, copy, dirs_exist_ok=True)
            # Static hosts list no directories.
            files = sorted(html.escape(str(file.relative_to(original))) for file in original.rglob("*") if file.is_file())
            (copy / "index.html").write_text("".join(f'<a href="{file}">{file}</a><br>' for file in files))
        else:
            shutil.copyfile(original, copy)
        if name.endswith(".md"):
            waiting |= {target for _, target, _ in references(name, original.read_text())} - done
    return {name for name in done if name.endswith(".md")}


def summary(pages: set[str]) -> Iterator[str]:
    """The lines of mdBook's SUMMARY.md. Pages that the table does not list come last."""
    rows = re.findall(r"^\| (.+?) \| (.*\]\(.*)$", (ROOT / CONTENTS).read_text(), re.M)
    sections = [(title, [page for _, page, _ in references(CONTENTS, cell)]) for title, cell in rows]
    left = pages - {"README.md", CONTENTS}
    yield "[Clustermesh](README.md)"
    yield f"[Contents]({CONTENTS})"
    for title, listed in [*sections, ("further pages", sorted(left))]:
        yield f"\n# {title.capitalize()}\n"
        for page in listed:
            if page in left:
                left.remove(page)
                yield f"- [{HEADING.findall((ROOT / page).read_text())[0]}]({page})"


def faults() -> Iterator[str]:
    """mdBook makes its own anchors, so a link that works on GitHub can fail here."""
    pages = {page: page.read_text() for page in SITE.resolve().rglob("*.html") if page.name != "404.html"}
    for page, text in pages.items():
        for tag, link in re.findall(r'<(\w+)[^<>]*? (?:href|src)="([^"]+)"', text):
            path, _, anchor = unquote(html.unescape(link)).partition("#")
            target = (page.parent / path).resolve() if path else page
            if ABSOLUTE.match(link):
                if tag != "a":
                    yield f"{page}: loads {link} from another host"
            elif not target.exists() or (anchor and f'id="{anchor}"' not in pages.get(target, "")):
                yield f"{page}: {link} does not exist"


def main(arguments: list[str]) -> int:
    if arguments:
        print(__doc__)
        return 0 if arguments in (["-h"], ["--help"]) else 2
    with tempfile.TemporaryDirectory() as book:
        pages = collect(Path(book, "src"))
        Path(book, "src/SUMMARY.md").write_text("\n".join(summary(pages)))
        shutil.copy(ROOT / "docs/book.toml", book)
        # This writes Mermaid's script, which the program contains.
        subprocess.run(["mdbook-mermaid", "install", book], check=True, capture_output=True)
        Path(book, "mermaid-init.js").write_text(START_MERMAID)
        subprocess.run(["mdbook", "build", book, "--dest-dir", str(SITE)], check=True)
    found = list(faults())
    print("\n".join(found) or f"{len(pages)} pages: {SITE}/index.html")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
