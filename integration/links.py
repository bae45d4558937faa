#!/usr/bin/env python3
"""Finds broken relative links and anchors in Markdown files, and pages of docs/ that other files name in vain.

    integration/links.py              checks every file of the repository
    integration/links.py --self-test  checks that planted faults are found

Help texts, errors, comments and Helm values name pages by their path from the root, with or without an anchor.
Exit codes: 0 nothing found, 1 found something, 2 wrong usage.
"""

import posixpath
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from urllib.parse import unquote

FENCED = re.compile(r"^ *```.*?^ *```", re.M | re.S)
CODE_SPAN = re.compile(r"`[^`]*`")
HEADING = re.compile(r"^#{1,6} +(.+?) *$", re.M)
LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)")
ABSOLUTE = re.compile(r"[a-z][a-z0-9+.-]*:")
# After a word and a slash the path is another tree's, such as that of an earlier release.
NAMED_PAGE = re.compile(r"(?<!\w/)\b(docs/[\w/-]+\.md(?:#[\w-]+)?)")


def blanked(pattern: re.Pattern[str], text: str) -> str:
    """Removes the matches but keeps their line breaks, so that line numbers hold."""
    return pattern.sub(lambda match: "\n" * match.group().count("\n"), text)


def anchors(page: str) -> set[str]:
    """The anchors that GitHub gives the headings; repeated ones are numbered."""
    seen: Counter[str] = Counter()
    found = set()
    for heading in HEADING.findall(blanked(FENCED, page)):
        slug = re.sub(r"[^\w -]", "", LINK.sub("", heading).lower()).replace(" ", "-")
        found.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
        seen[slug] += 1
    return found


def references(name: str, text: str) -> Iterator[tuple[int, str, str]]:
    """Yields (line number, path from the root, anchor) of everything that the file refers to."""
    if name.endswith(".md"):
        text, pattern, base = blanked(CODE_SPAN, blanked(FENCED, text)), LINK, posixpath.dirname(name)
    else:
        pattern, base = NAMED_PAGE, ""
    for match in pattern.finditer(text):
        if not ABSOLUTE.match(match.group(1)):
            path, _, anchor = unquote(match.group(1)).partition("#")
            target = posixpath.normpath(posixpath.join(base, path)) if path else name
            yield text.count("\n", 0, match.start()) + 1, target, anchor


def faults(files: Mapping[str, str]) -> Iterator[str]:
    """Yields one message for each broken reference. `files` maps paths from the root to contents."""
    directories = {parent.as_posix() for name in files for parent in Path(name).parents}
    for name, text in files.items():
        for line, target, anchor in references(name, text):
            if target not in files and target not in directories:
                yield f"{name}:{line}: {target} does not exist"
            elif anchor and target.endswith(".md") and anchor not in anchors(files[target]):
                yield f"{name}:{line}: {target} has no heading #{anchor}"


def self_test() -> int:
    """Every case: a file, its text, and how many faults it has."""
    # In two parts, or the check of this file would look for the page.
    page = "docs" + "/a.md"
    tree = {page: "# A\n\n## `[tls]`, and more\n\n## A\n\n```\n# comment\n```\n", "deploy/x/y.yaml": ""}
    cases = [
        ("README.md", f"[a]({page}) [b]({page}#tls-and-more) [c]({page}#a-1) [d](deploy/x) [e](https://e.example)", 0),
        ("README.md", f"[a\nb]({page}#a-2) ![c](c.png) [d]({page}#comment) [e](#a)", 4),
        ("README.md", "`[a](gone.md)`\n\n```\n[a](gone.md)\n```", 0),
        ("deploy/b.md", f"# B\n[a](../{page}#a) [b](#b) [c]({page})", 1),
        ("main.rs", f'// See {page}#a. "../../{page}" "tree/{page}#gone"', 0),
        ("main.rs", f'// See {page}#gone. "../../{page.replace("a.", "b.")}"', 2),
    ]
    failed = 0
    for name, text, wanted in cases:
        found = list(faults({**tree, name: text}))
        if len(found) != wanted:
            failed = 1
            print(f"self-test: expected {wanted} faults in {text!r}, found {found}", file=sys.stderr)
    return failed


def main(arguments: list[str]) -> int:
    if arguments == ["--self-test"]:
        return self_test()
    if arguments:
        print(__doc__)
        return 0 if arguments in (["-h"], ["--help"]) else 2
    root = Path(__file__).resolve().parent.parent
    # Files that git does not track yet count, too.
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    # Recordings of releases name the pages of their time.
    command += ["--", ".", ":!integration/older/*/*"]
    names = subprocess.run(command, cwd=root, check=True, capture_output=True, text=True).stdout.split("\0")
    files = {name: (root / name).read_text("utf-8", "replace") for name in names if (root / name).is_file()}
    found = list(faults(files))
    for fault in found:
        print(fault)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
