#!/usr/bin/env python3
"""Rewrites the marked tables of the docs from the results of benchmarks.

    integration/figures.py                 rewrites the tables from bench-results
    integration/figures.py DIRECTORY       the same from another directory
    integration/figures.py --rows FILE...  prints the rows that the tables need from these files of results
    integration/figures.py --self-test     checks that unfit rows are refused

A table follows a line such as `<!-- figures: tunnel/tunnel-tcp store-3/put-64 -->`, which names each row's file and id.
Nothing is written if a row is missing, has no confidence interval, or was measured on a busy machine.
Exit codes: 0 done, 1 a row was refused, 2 wrong usage.
"""

import json
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

Row = Mapping[str, Any]

ROOT = Path(__file__).resolve().parent.parent
PAGES = [ROOT / "docs/benchmarks.md", ROOT / "README.md"]
TABLE = re.compile(r"^(<!-- figures: (.+) -->\n)(?:\n(?:\|.*\n)+)?", re.M)
HEAD = "| row | what | ours | reference | ratio (95 % interval) | goal |\n|---|---|---|---|---|---|\n"


def number(value: float) -> str:
    """Three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:#.3g}"


def line(name: str, results: Mapping[str, Row]) -> str:
    row = results.get(name)
    if row is None:
        raise ValueError(f"{name} is missing: run `make bench-figures`")
    if "foreign_load" in row:
        raise ValueError(f"{name} was measured on a busy machine: measure it again")
    if "interval" not in row:
        raise ValueError(f"{name} has no confidence interval: measure it with at least six rounds")
    ratio = f"{row['ratio']:.2f}" if row["met"] else f"**{row['ratio']:.2f}**"
    low, high = row["interval"]
    goal = row["target"].removesuffix("x").replace(">=", "≥").replace("<=", "≤").replace("+-", "±").replace("-", "–")
    ours, reference = f"{number(row['ours'])} {row['unit']}", f"{row['peer_name']}, {number(row['peer'])}"
    return f"| `{row['id']}` | {row['row']} | {ours} | {reference} | {ratio} ({low:.2f} to {high:.2f}) | {goal} |\n"


def rewritten(page: str, results: Mapping[str, Row]) -> str:
    return TABLE.sub(lambda table: f"{table[1]}\n{HEAD}" + "".join(line(name, results) for name in table[2].split()), page)


def self_test() -> int:
    row = {"id": "b", "row": "puts", "unit": "1/s", "ours": 6952.4, "peer": 3.5, "peer_name": "etcd", "ratio": 1.917}
    row |= {"target": ">= 3x", "met": False}
    fit = row | {"interval": [1.9, 1.951]}
    page = "<!-- figures: a/b -->\n\n| old |\n\n| unmarked |\n"
    wanted = page.replace("| old |\n", HEAD + "| `b` | puts | 6,950 1/s | etcd, 3.50 | **1.92** (1.90 to 1.95) | ≥ 3 |\n")
    assert rewritten(page, {"a/b": fit}) == wanted == rewritten(wanted, {"a/b": fit})
    assert "**" not in rewritten(page, {"a/b": fit | {"met": True}})
    for unfit in [{"other/b": fit}, {"a/b": row}, {"a/b": fit | {"foreign_load": 0.3}}]:
        try:
            rewritten(page, unfit)
        except ValueError:
            continue
        print(f"self-test: {unfit} was not refused", file=sys.stderr)
        return 1
    return 0


def main(arguments: list[str]) -> int:
    if arguments == ["--self-test"]:
        return self_test()
    pages = {path: path.read_text("utf-8") for path in PAGES}
    names = {name for page in pages.values() for table in TABLE.finditer(page) for name in table[2].split()}
    rows = sorted(name.split("/") for name in names)
    if arguments[:1] == ["--rows"]:
        print(",".join(row for file, row in rows if file in arguments[1:]))
        return 0
    if len(arguments) > 1 or any(argument.startswith("-") for argument in arguments):
        print(__doc__)
        return 0 if arguments in (["-h"], ["--help"]) else 2
    directory = Path(arguments[0]) if arguments else ROOT / "bench-results"
    files = filter(Path.is_file, {directory / f"{file}.json" for file, _ in rows})
    results = {f"{file.stem}/{row['id']}": row for file in files for row in json.loads(file.read_text("utf-8"))}
    try:
        pages = {path: rewritten(page, results) for path, page in pages.items()}
    except ValueError as error:
        print(error, file=sys.stderr)
        return 1
    for path, page in pages.items():
        path.write_text(page, "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
