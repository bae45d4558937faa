#!/usr/bin/env python3
"""Finds import cycles between sibling modules, and imports of the agent that point the wrong way.

    integration/imports.py              checks all crates of the workspace
    integration/imports.py --self-test  checks that planted faults are found

At most three siblings may import each other, at any depth. The top-level modules of node/src, node/core/src and cli/src have no cycle.
node/src/lib.rs describes the agent's layers; node/src/agent/features.rs orders its features. Only the owner of the model names it.
Agent and server report faults only as conditions, and the views read no other channel.
Test code, comments, strings and names that a parent re-exports do not count.
Exit codes: 0 nothing found, 1 found something, 2 wrong usage.
"""

import re
import sys
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import NamedTuple

AGENT = "node/src"
WITHOUT_CYCLES = (AGENT, "node/core/src", "cli/src")
CYCLE_MODULES_MAX = 3
ROOTS = ("lib", "main")
BELOW_FEATURES = ("base", "kernel", "endpoints", "contract")
ABOVE_FEATURES = ("control", "agent")
FEATURE_LIST = "agent/features.rs"
# The main loop creates the model, and hands it to the thread that owns it.
MODEL_OWNERS = ("agent/main_loop.rs", "contract/reconciler.rs", "contract/reconciler/owner.rs")

# Channels for faults beside the conditions. api/conditions/src/collected.rs fills those that exist.
FAULT_FIELDS = "warnings|policy_faults|problems|proxy_fault|tracing_fault|exclusions|server_problem"
FAULT_CHANNEL = re.compile(
    rf"\.(?:{FAULT_FIELDS})\b(?!\()|\b(?:{FAULT_FIELDS}):(?!:)|\b(?:Problem|Warnings)\b|\b(?:\w+_)?(?:faults?|warnings)(?: as )?: Gauges?\b"
    r"|\b(?:report|status|response)\s*\.(?:refused_records|fault)\b"
)
# It prints the counts of refused records.
FAULT_ADAPTERS = ("control/command.rs",)
# The views that give a verdict, by crate and top-level module.
VIEWS = {"cli/src": ("conditions", "overview", "service", "status", "troubleshoot", "ui"), "vm-agent/src": ("doctor",)}
FAULT_READ = re.compile(rf"\.(?:{FAULT_FIELDS})\b(?!\()")
SERVER = "clustermesh-server/src"
FAULT_GAUGE = re.compile(r"\b(?:\w+_)?(?:faults?|warnings|problems|failing|refused)(?=(?: as )?: (?:Family<\w+, )?Gauges?\b)")

# A lifetime has no closing quote, so it is no match.
NOT_CODE = re.compile(r"""//[^\n]*|/\*.*?\*/|\b[bc]?r(\#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.[^']*|[^'\\])'""", re.S)
TEST_ONLY = re.compile(r"#\[cfg\((?:test|all\(test\b[^\]]*)\)\]")
MODULE = re.compile(r"\bmod\s+(\w+)\s*([;{])")
PATH_START = re.compile(r"(?<![\w:])(?:crate::|(?:self::)?(?:super::)+)")
TOKEN = re.compile(r"\w+|\S")
FEATURE = re.compile(r"Entry::of::<\s*(?:crate::)?(\w+)")


class Import(NamedTuple):
    """An import from one child of `parent` into another."""

    parent: tuple[str, ...]
    source: str
    target: str
    file: str
    line: int


def blank(text: str) -> str:
    """Keeps only the line breaks, so that line numbers hold."""
    return "\n" * text.count("\n")


def item_end(code: str, start: int) -> int:
    """Returns the end of the item, statement or field that begins at `start`."""
    depth = 0
    is_item = False
    for token in TOKEN.finditer(code, start):
        text = token.group()
        depth += (text in "([{") - (text in ")]}")
        # An item can have commas between its angle brackets.
        is_item |= depth == 0 and text in ("fn", "impl", "struct", "enum", "trait", "type", "const", "static", "let")
        if depth < 0:
            return token.start()
        if depth == 0 and (text in ";}" or (text == "," and not is_item)):
            return token.end()
    return len(code)


def product_code(text: str) -> str:
    code = NOT_CODE.sub(lambda match: blank(match.group()), text)
    while attribute := TEST_ONLY.search(code):
        start, end = attribute.start(), item_end(code, attribute.end())
        code = code[:start] + blank(code[start:end]) + code[end:]
    return code


def modules(files: Mapping[str, str]) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yields (module path, file, product code) of each file that a crate root declares outside tests."""
    pending: list[tuple[tuple[str, ...], str]] = [((), f"{root}.rs") for root in ROOTS]
    while pending:
        path, file = pending.pop()
        if file in files:
            code = product_code(files[file])
            yield path, file, code
            for name, delimiter in MODULE.findall(code):
                if delimiter == ";":
                    child = PurePosixPath(*path, name)
                    pending += [(child.parts, f"{child}.rs"), (child.parts, f"{child}/mod.rs")]


def named_paths(code: str, start: int, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], int]]:
    """Yields `a`, `a::c` and `b` below `path` for `{a::{c}, b}`, each with its position."""
    groups: list[tuple[str, ...]] = []
    expected = True
    for token in TOKEN.finditer(code, start):
        text = token.group()
        if expected and text.isidentifier():
            path = (*path, text)
            yield path, token.start()
        elif expected and text == "{":
            groups.append(path)
        elif groups and text == ",":
            path = groups[-1]
        elif groups and text == "}":
            groups.pop()
        elif not groups and text != ":":
            return
        expected = text in ":{,"


def imports(files: Mapping[str, str]) -> list[Import]:
    """Returns all imports between siblings; a module answers for those below it. `files` maps paths below src/ to contents."""
    sources = sorted(modules(files))
    known = {path for path, _, _ in sources}
    found = []
    for path, file, code in sources:
        inline = [range(m.start(), item_end(code, m.start())) for m in MODULE.finditer(code) if m.group(2) == "{"]
        for start in PATH_START.finditer(code):
            depth = len(path) + sum(start.start() in span for span in inline) - start.group().count("super")
            for target, at in named_paths(code, start.end(), () if start.group() == "crate::" else path[:depth]):
                parent = target[:-1]
                if target in known and path[: len(parent)] == parent != path and path[len(parent)] != target[-1]:
                    found.append(Import(parent, path[len(parent)], target[-1], file, code.count("\n", 0, at) + 1))
    return found


def large_groups(crate: str, found: list[Import]) -> set[tuple[str, str]]:
    """Returns the groups of too many siblings that all reach each other, as (directory, modules)."""
    targets: dict[tuple[str, ...], set[tuple[str, ...]]] = {}
    for step in found:
        targets.setdefault((*step.parent, step.source), set()).add((*step.parent, step.target))
    reached = {}
    for start in targets:
        queue = [start]
        for module in queue:
            queue += targets.get(module, set()).difference(queue)
        reached[start] = set(queue)
    groups = {start: sorted(of[-1] for of in others if start in reached.get(of, ())) for start, others in reached.items()}
    return {("/".join((crate, *start[:-1])), " ".join(names)) for start, names in groups.items() if len(names) > CYCLE_MODULES_MAX}


def cycles(found: list[Import]) -> list[list[Import]]:
    """Returns the shortest cycle through each module, each cycle once."""
    distinct: dict[frozenset[Import], list[Import]] = {}
    for start in sorted({step.source for step in found}):
        routes: dict[str, list[Import]] = {}
        queue: list[tuple[str, list[Import]]] = [(start, [])]
        for module, route in queue:
            for step in found:
                if step.source == module and step.target not in routes:
                    routes[step.target] = [*route, step]
                    queue.append((step.target, routes[step.target]))
        if start in routes:
            distinct.setdefault(frozenset(routes[start]), routes[start])
    return list(distinct.values())


def wrong_direction(step: Import, features: list[str]) -> str | None:
    """Returns the rule that the import breaks. A feature that the list lacks comes after those in it."""
    layers = BELOW_FEATURES + ABOVE_FEATURES
    unlisted = sorted({step.source, step.target} - {*layers, *features})
    order = [*BELOW_FEATURES, *features, *unlisted, *ABOVE_FEATURES]
    if step.source == "control" and step.target not in layers:
        return "control names no feature; use the contract"
    if step.source not in layers and step.target not in layers:
        if step.target in unlisted or order.index(step.target) > order.index(step.source):
            return f"a feature imports only those before it in {AGENT}/{FEATURE_LIST}"
    elif order.index(step.target) > order.index(step.source):
        return f"imports point down the list in {AGENT}/lib.rs"
    return None


def faults(crate: str, files: Mapping[str, str]) -> Iterator[str]:
    """Yields one message for each cycle, and for each import in the wrong direction."""

    def shown(step: Import) -> str:
        return f"{crate}/{step.file}:{step.line}: {step.source} imports {step.target}"

    if not any(f"{root}.rs" in files for root in ROOTS):
        yield f"{crate} has no lib.rs or main.rs; correct its path in integration/imports.py"
    found = imports(files)
    for directory, names in sorted(large_groups(crate, found)):
        yield f"{directory}: these modules import each other: {names}; move what they share into a module below them"
    found = [step for step in found if not step.parent and crate in WITHOUT_CYCLES]
    for cycle in cycles(found):
        yield "\n  ".join([f"{crate} has an import cycle:", *map(shown, cycle)])
    for path, file, code in modules(files) if crate in (*VIEWS, SERVER) else ():
        if path and path[0] in VIEWS.get(crate, ()) and (channel := FAULT_READ.search(code)):
            yield f"{crate}/{file} reads `{channel.group()}`; show the list of conditions"
        if crate == SERVER and "metrics!" in code and (gauges := FAULT_GAUGE.findall(code)):
            yield f"{crate}/{file} has a new fault gauge among {', '.join(gauges)}; raise a condition in mesh/conditions.rs"
    if crate == AGENT:
        features = FEATURE.findall(product_code(files.get(FEATURE_LIST, "")))
        if not features:
            yield f"{crate}/{FEATURE_LIST} lists no feature; correct FEATURE in integration/imports.py"
        for step in found:
            if rule := wrong_direction(step, features):
                yield f"{shown(step)}: {rule}"
        for path, file, code in modules(files):
            if file not in FAULT_ADAPTERS and (channel := FAULT_CHANNEL.search(code)):
                yield f"{crate}/{file} has `{channel.group()}`; return a condition from Feature::conditions"
            if path and path[0] not in ABOVE_FEATURES and re.search(r"\bnode\s*\.findings\b", code):
                yield f"{crate}/{file} uses the node's findings; a feature keeps its own"
            if file not in MODEL_OWNERS and re.search(r"\bModel\b", code):
                yield f"{crate}/{file} names Model; read a Snapshot, or send an Observation"
            elif re.search(r"(?:\b(?:Mutex|RwLock)<|\bFn\w*\(|\bpub (?:async )?fn [^{;]*&(?:'\w+ )?mut )[^{;,]*\bModel\b", code):
                yield f"{crate}/{file} shares the Model; only its own thread may reach it"


def self_test() -> int:
    """Every case: a crate, the files that differ from its clean tree, and a part of each expected message."""
    plain = {"main.rs": "mod a; mod b; mod c;", "a.rs": "use crate::b::B;", "b.rs": "mod x;", "b/x.rs": "", "c.rs": ""}
    names = (*BELOW_FEATURES, *ABOVE_FEATURES, "lb", "dns", "new")
    agent = {f"{name}.rs": "" for name in names} | {
        "lib.rs": "".join(f"pub mod {name};" for name in names),
        FEATURE_LIST: "[Entry::of::<crate::lb::Lb>(), Entry::of::<crate::dns::Dns>()]",
    }
    cli, other = "cli/src", "other/src"
    ring = {
        "b.rs": "mod w; mod x; mod y; mod z;",
        "b/w.rs": "use super::x::X;",
        "b/x.rs": "use crate::{c, b::{self, y::{Y, Z}}};",
        "b/y.rs": "mod deep;",
        "b/y/deep.rs": "fn f() { super::super::z::f() }",
        "b/z.rs": "use crate::b::w;",
    }
    three = ring | {"b/z.rs": "use super::x;"}
    cases: list[tuple[str, dict[str, str], list[str]]] = [
        (cli, {}, []),
        (cli, {"b/x.rs": "\nuse crate::{\n c::{d, e},\n a::A};"}, ["cli/src/b/x.rs:4: b imports a"]),
        (cli, {"b/x.rs": "use crate::{c::{d, a}, c::a};"}, []),
        (cli, {"b.rs": "fn f<'x>(c: &'x u8) { g('\"'); crate::a::f(\"\") }"}, ["b.rs:1: b imports a"]),
        (cli, {"b.rs": "use super::c;", "c.rs": "use super::{a};"}, ["c.rs:1: c imports a"]),
        (cli, {"b/x.rs": "use super::a;", "c.rs": "mod m { use super::b; }", "b.rs": "mod x; use crate::c;"}, []),
        (cli, {"b/x.rs": "use super::super::a;"}, ["b imports a"]),
        (cli, {"b.rs": '// crate::a\n/* crate::a */ const S: &str = r#"" crate::a"#;'}, []),
        (cli, {"b.rs": "#[cfg(test)]\nmod x;", "b/x.rs": "use crate::a;"}, []),
        (cli, {"b.rs": "#[cfg(test)]\nfn f<A, B>() { if x {} crate::a::f() }"}, []),
        (cli, {"b.rs": "#[cfg(test)]\nmod tests {\n}\nuse crate::a;"}, ["b.rs:4: b imports a"]),
        (other, {"b.rs": "use crate::a;"}, []),
        (other, ring, ["other/src/b: these modules import each other: w x y z"]),
        (other, three, []),
        (AGENT, {"dns.rs": "use crate::{lb, contract, base};", "agent.rs": "use crate::{control, dns, new};"}, []),
        (AGENT, {"base.rs": "use crate::kernel;"}, ["base imports kernel: imports point down"]),
        (AGENT, {"contract.rs": "use crate::new;", "lb.rs": "use crate::control;"}, ["point down", "point down"]),
        (AGENT, {"control.rs": "use crate::lb;"}, ["control names no feature"]),
        (AGENT, {"lb.rs": "use crate::{dns, new};"}, ["imports dns: a feature", "imports new: a feature"]),
        (AGENT, {"lb.rs": "use clustermesh_node_core::Model as M;"}, ["lb.rs names Model"]),
        (AGENT, {"contract.rs": "mod reconciler;", MODEL_OWNERS[1]: "struct R(Mutex<Option<Model>>);"}, ["shares the Model"]),
        (AGENT, {"contract.rs": "mod reconciler;", MODEL_OWNERS[1]: "type U = dyn FnOnce(&mut Model);"}, ["shares the Model"]),
        (AGENT, {"lb.rs": "fn f() { status\n.warnings.push(x) }", "dns.rs": "fn f() { Problem::new() }"}, ["a condition"] * 2),
        (AGENT, {"lb.rs": "struct M { lb_fault: Gauge }", "dns.rs": "fn f() { R { proxy_fault: x } }"}, ["a condition"] * 2),
        (AGENT, {"lb.rs": "struct M { faults: Counters, by_default: Gauge } fn f() { exclusions::of(now.problems()) }"}, []),
        (AGENT, {"lb.rs": "fn f() { node.findings.set() }", "control.rs": "fn f() { node.findings.set() }"}, ["keeps its own"]),
        (cli, {"main.rs": "mod ui;", "ui.rs": "fn f() { node.problems.len() }"}, ["list of conditions"]),
        (SERVER, {"c.rs": "metrics! { struct M { disk_fault: Gauge } }"}, ["new fault gauge"]),
        (SERVER, {"c.rs": "metrics! { struct M { refused: Counter } }"}, []),
        (AGENT, {FEATURE_LIST: ""}, ["lists no feature"]),
    ]
    failed = 0
    for crate, changed, wanted in cases:
        found = list(faults(crate, (agent if crate == AGENT else plain) | changed))
        if len(found) != len(wanted) or any(part not in fault for part, fault in zip(wanted, found)):
            failed = 1
            print(f"self-test: expected {wanted} in {changed}, found {found}", file=sys.stderr)
    return failed


def main(arguments: list[str]) -> int:
    if arguments == ["--self-test"]:
        return self_test()
    if arguments:
        print(__doc__)
        return 0 if arguments in (["-h"], ["--help"]) else 2
    root = Path(__file__).resolve().parent.parent
    found: list[str] = []
    members = tomllib.loads((root / "Cargo.toml").read_text("utf-8"))["workspace"]["members"]
    for crate in sorted({*WITHOUT_CYCLES, *(f"{member}/src" for member in members if (root / member / "src").is_dir())}):
        paths = (root / crate).rglob("*.rs")
        found += faults(crate, {path.relative_to(root / crate).as_posix(): path.read_text("utf-8") for path in paths})
    for fault in found:
        print(fault)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
