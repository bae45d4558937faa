#!/usr/bin/env python3
"""Finds sentences in the docs and in comments that are hard to read, and home-made terms in docs, help and messages.

    integration/wording.py              checks all Markdown files, and the comments of all Rust and protobuf files
    integration/wording.py FILE...      checks these files
    integration/wording.py --self-test  checks that planted faults are found

A sentence may have 35 words. It may not begin with a relative clause ("Who", "What", in comments also "Whose", "Which",
"Where") unless it is a question.
Markdown files, the web UI, help texts and messages use the field's terms, because readers search for them. Code spans and blocks are exempt.
Exit codes: 0 nothing found, 1 found something, 2 a file cannot be read.
"""

import pathlib
import re
import subprocess
import sys
from collections.abc import Iterator

WORDS_MAX = 35
# Home-made terms and what to write instead. Words that also have an ordinary meaning, such as "room", are left to review.
TERMS = {
    r"kernel programs?": "eBPF program, datapath",
    r"kernel maps?": "eBPF map",
    r"connection tables?": "conntrack table",
    r"outwards|homewards": "egress SNAT, reply",
    r"what comes from outside": "external traffic, kube-proxy replacement",
    r"virtual (IPv[46] )?address(es)?": "VIP, ClusterIP",
    r"stand-in address(es)?|stand-ins": "mapped address",
    r"ways? out|direct ways?": "route, uplink, direct path",
    r"on trial": "in audit mode",
    r"(is|are|was|were) away": "down, unreachable",
    r"(?<!certificate )(?<!start of )authorit(y|ies)": "CA",
    r"pasted line": "join command",
    r"strangers?": "unauthenticated client",
    r"rights": "permissions, RBAC",
    r"folders?": "directory",
    r"mend(s|ed|ing)?": "fix",
    r"(speaks?|spoke) to": "connects to; service map",
    r"played": "simulated",
}
# This file may name the terms in order to forbid them.
TERMS_EXEMPT = "CONTRIBUTING.md"
RELATIVE = re.compile(r"(Who|What)\b")
RELATIVE_IN_COMMENTS = re.compile(r"(Who|Whom|Whose|What|Which|Where)\b")
COMMENT = re.compile(r"\s*//[/!]? ?(.*)$")
# A list item begins a block of its own.
ITEM = re.compile(r"\s*([*+-]|\d+\.)\s+")
# Comments and characters match too, so that a quote in them begins no string.
TOKEN = re.compile(r"""//[^\n]*|'(?:\\.|[^\\'])'|r(#*)".*?"\1|"(?:\\.|[^"\\])*\"""", re.S)
# clap makes help texts of the comments in these types, and the macro `metrics!` does the same.
HELP = re.compile(r"^(#\[derive\([^)]*\b(Parser|Args|Subcommand|ValueEnum)\b|metrics! \{).*?^}", re.S | re.M)
# Users read no message of these files. They do read the rows of the demos.
NOT_SHIPPED = re.compile(r"(^|[/_])tests?(/|\.rs)|^fuzz/|/sim/|^integration/(?!src/(demo|kube)/mod\.rs)")
# Released values of JSON fields.
MESSAGES_EXEMPT = {'"data folder"'}


def blocks(text):
    """Yields (line number, text) of every paragraph, list item and table cell; code and headings are left out."""
    paragraph, begun, fenced, after_blank, in_list = [], 0, False, True, False
    for number, line in enumerate(text.splitlines() + [""], 1):
        if line.lstrip().startswith("```"):
            fenced = not fenced
            line = ""
        elif fenced:
            continue
        # A table in a list is indented.
        line = line.lstrip() if line.lstrip().startswith("| ") and line.endswith("|") or line.lstrip().startswith("|-") else line
        is_item = ITEM.match(line)
        # Within a list an indented line may be text; code is indented further.
        is_code = after_blank and not is_item and line.startswith(" " * (7 if in_list else 4))
        is_end = not line.strip() or line.startswith(("#", "|")) or is_item or is_code
        if is_end and paragraph:
            yield begun, " ".join(paragraph)
            paragraph = []
        if line.startswith("|"):
            for cell in re.split(r"(?<!\\)\|", line.strip("| ")):
                yield number, cell.strip()
        elif line.strip() and not line.startswith("#") and not is_code:
            begun = begun if paragraph else number
            paragraph.append(ITEM.sub("", line, count=1).strip() if is_item else line.strip())
            in_list = bool(is_item) or (in_list and line.startswith(" "))
        # A line of code is followed by more of it.
        after_blank = not line.strip() or is_code


def prose(block):
    """A block without the targets of its links; a piece of code counts as one word."""
    block = re.sub(r"`[^`]*`", "CODE", block)
    return re.sub(r"!?\[([^]]*)\]\([^)]*\)", r"\1", block)


def sentences(block):
    """Splits a block after its markup is gone."""
    block = prose(block)
    # Bold words at the beginning are a title if they end with a full stop or stand alone.
    block = re.sub(r"^\*\*[^*]*([.:?]\*\*|\*\*$)", "", block).replace("*", "")
    return [part for part in re.split(r"(?<=[.!?])[)\"]?\s+", block.strip()) if part]


def comments(source):
    """The text of Rust or protobuf comments on their lines; lines of code are left empty."""
    lines = (COMMENT.match(line) for line in source.splitlines())
    return "\n".join(line.group(1) if line else "" for line in lines)


def faults(text, relative=RELATIVE):
    """Yields (line number, what is wrong, beginning of the sentence)."""
    for line, block in blocks(text):
        for sentence in sentences(block):
            count = len(re.findall(r"\S*\w\S*", sentence))
            if count > WORDS_MAX:
                yield line, f"{count} words, at most {WORDS_MAX}: split it", sentence[:60]
            if relative.match(sentence) and not sentence.endswith("?"):
                yield line, "begins with a relative clause: name the actor first", sentence[:60]


def home_made_terms(text):
    """Yields (line number, what is wrong, the term) for a Markdown file, headings included."""
    headings_as_cells = re.sub(r"^#+ ", "| ", text, flags=re.M)
    for line, block in blocks(headings_as_cells):
        words = prose(block).replace("*", "")
        for term, instead in TERMS.items():
            for found in re.finditer(rf"\b(?:{term})\b", words, re.I):
                yield line, f"home-made term: write {instead}", found.group()


def terms_in_messages(source: str) -> Iterator[tuple[int, str, str]]:
    """The same for the strings and help texts of a Rust file."""
    source = source.split("#[cfg(test)]\nmod tests {")[0]
    helps = [found.span() for found in HELP.finditer(source)]
    for token in TOKEN.finditer(source):
        text = token.group()
        is_help = text.startswith("///") and any(start < token.start() < end for start, end in helps)
        if " " not in text or text in MESSAGES_EXEMPT or (text.startswith("//") and not is_help):
            continue
        # Placeholders and flags are names.
        words = " ".join(re.sub(r"\{[^{} ]*\}|--[\w-]+|\\\n", " ", text).split())
        for _, fault, term in home_made_terms(words):
            yield source.count("\n", 0, token.start()) + 1, fault, term


def self_test():
    """Every case: a text, and how many faults it has."""
    long = "The agent " + "very " * 33 + "slowly"
    cases = [
        ("The agent deletes the route.", 0),
        (long + ".", 1),
        ("First one. " + long + ".\n\n* " + long, 2),
        ("etcd waits " + "very " * 20 + "long. etcd gives up " + "very " * 20 + "late.", 0),
        ("| a | " + long + " |", 1),
        ("What is deleted is the route.", 1),
        ("It is so. Who may not write\ncannot read.", 1),
        ("* What is gone stays away.", 1),
        ("What now? It waits.", 0),
        ("# What limits it\n\n**What limits it.** The disk does.\n\n**What limits it**", 0),
        ("Like this:\n\n    What " + long + "\n\n```\nWhat " + long + "\n```", 0),
        ("`What " + long + "` is one word.", 0),
    ]
    code = "/// What it does.\nfn a() {\n    // It waits.\n    let what = \"Who // knows\";\n    b(); // Where it is.\n}"
    if [line for line, _, _ in faults(comments(code), RELATIVE_IN_COMMENTS)] != [1]:
        print("self-test: expected one fault in the comments of a Rust file", file=sys.stderr)
        return 1
    term_cases = [
        ("## Kernel programs\n\nA virtual\naddress is **on** trial.\n\n| a | [its folder](a.md) |", 4),
        ("The certificate authority recommends [this](folder.md#on-trial) and `a folder`.", 0),
        ("Like this:\n\n    cd folder\n\n```\n# kernel programs\n```", 0),
    ]
    message_cases = [
        ('// a folder\nlet quote = \'"\';\nbail!("no kernel \\\n    program in {folder} for --authority");', 1),
        ("/// A folder.\n#[derive(Args)]\nstruct A {\n    /// Its folder\n    a: u8,\n}\n/// A folder.\nfn a() {}", 1),
        ('let name = "rights";\n#[cfg(test)]\nmod tests {\n    "a folder"\n}', 0),
    ]
    wrong = False
    for check, its_cases in [(faults, cases), (home_made_terms, term_cases), (terms_in_messages, message_cases)]:
        for text, wanted in its_cases:
            if (count := len(list(check(text)))) != wanted:
                wrong = True
                print(f"self-test: expected {wanted} faults, found {count}: {text[:60]!r}", file=sys.stderr)
    return 1 if wrong else 0


def main(arguments):
    if arguments == ["--self-test"]:
        return self_test()
    if any(argument.startswith("-") for argument in arguments):
        print(__doc__)
        return 0 if arguments in (["-h"], ["--help"]) else 2
    root = pathlib.Path(__file__).resolve().parent.parent
    paths = [pathlib.Path(name) for name in arguments]
    if not paths:
        # Files that git does not track yet count, too.
        wanted = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md", "*.rs", "*.proto", "*.html"]
        sources = subprocess.run(wanted, cwd=root, check=True, capture_output=True, text=True)
        paths = [path for name in sources.stdout.splitlines() if (path := root / name).exists()]
    found = False
    for path in paths:
        try:
            text = path.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            print(f"{path}: {error}", file=sys.stderr)
            return 2
        is_code = path.suffix in (".rs", ".proto")
        shown = path.resolve().relative_to(root) if path.resolve().is_relative_to(root) else path
        if path.suffix == ".html":
            found_here = list(home_made_terms(re.sub(r"(?m)^ +|<[^>\n]*>", "| ", text)))
        else:
            found_here = list(faults(comments(text), RELATIVE_IN_COMMENTS) if is_code else faults(text))
        if path.suffix == ".rs" and not NOT_SHIPPED.search(str(shown)):
            found_here += terms_in_messages(text)
        if path.suffix == ".md" and path.name != TERMS_EXEMPT:
            found_here += home_made_terms(text)
        for line, fault, beginning in found_here:
            found = True
            print(f"{shown}:{line}: {fault}: {beginning} ...")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
