#!/usr/bin/env python3
"""Prints the deepest call chain of each program in an eBPF object, and fails if one needs too much stack.

Usage: stack.py OBJECT [BYTES], or stack.py --self-test

It counts as Linux 5.10 and 6.1 do. Newer kernels round less, so a program that loads on them may not load on those.
"""

import struct
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

KERNEL_BYTES_MAX = 512
FRAME_ROUNDING_BYTES = 32

# Opcode, registers, offset, immediate.
INSTRUCTION = struct.Struct("<BBhi")
CLASS_LOAD, CLASS_STORE_IMMEDIATE, CLASS_STORE = 1, 2, 3
MOVE, ADD_IMMEDIATE, LOAD_IMMEDIATE, CALL = 0xBF, 0x07, 0x18, 0x85
FRAME_POINTER, PSEUDO_CALL = 10, 1
SHT_SYMTAB, SHT_REL, STT_FUNC = 2, 9, 2

# A section's index, and an offset in it.
Address = tuple[int, int]


@dataclass(frozen=True)
class Function:
    name: str
    frame_bytes: int
    callees: tuple[Address, ...]


def frame_bytes(code: bytes) -> int:
    """The lowest stack offset that the code reads, writes or takes the address of."""
    copies: set[int] = set()
    lowest = 0
    # LLVM forms the address of a local within one basic block, so jumps do not matter.
    for opcode, registers, offset, immediate in INSTRUCTION.iter_unpack(code):
        source, target, kind = registers >> 4, registers & 15, opcode & 7
        if kind in (CLASS_LOAD, CLASS_STORE_IMMEDIATE, CLASS_STORE):
            if (source if kind == CLASS_LOAD else target) == FRAME_POINTER:
                lowest = min(lowest, offset)
        if opcode == MOVE and source == FRAME_POINTER:
            copies.add(target)
        elif opcode == ADD_IMMEDIATE and target in copies:
            copies.remove(target)
            lowest = min(lowest, immediate)
    return -lowest


def functions(elf: bytes) -> dict[Address, Function]:
    (table,) = struct.unpack_from("<Q", elf, 0x28)
    (count,) = struct.unpack_from("<H", elf, 0x3C)
    headers = list(struct.iter_unpack("<4xI16xQQII16x", elf[table : table + 64 * count]))
    sections = [elf[offset : offset + size] for _, offset, size, _, _ in headers]
    (symtab,) = (index for index, header in enumerate(headers) if header[0] == SHT_SYMTAB)
    names = sections[headers[symtab][3]]
    symbols = list(struct.iter_unpack("<IBxHQQ", sections[symtab]))
    relocations: dict[Address, Address] = {
        (patched, offset): (symbols[symbol][2], symbols[symbol][3])
        for (kind, _, _, _, patched), content in zip(headers, sections)
        if kind == SHT_REL
        for offset, symbol in struct.iter_unpack("<Q4xI", content)
    }
    starts = {(section, start): (name, size) for name, info, section, start, size in symbols if info & 15 == STT_FUNC}
    found = {}
    for (section, start), (name, size) in starts.items():
        code = sections[section][start : start + size]
        callees = []
        for index, (opcode, registers, _, immediate) in enumerate(INSTRUCTION.iter_unpack(code)):
            here = (section, start + 8 * index)
            base_section, base = relocations.get(here, here)
            if opcode == CALL and registers >> 4 == PSEUDO_CALL:
                callees.append((base_section, base + 8 * (immediate + 1)))
            # A helper's callback runs on its caller's stack, too.
            elif opcode == LOAD_IMMEDIATE and here in relocations and (base_section, base + immediate) in starts:
                callees.append((base_section, base + immediate))
        found[section, start] = Function(names[name : names.index(0, name)].decode(), frame_bytes(code), tuple(callees))
    return found


def chains(found: dict[Address, Function]) -> list[tuple[int, str]]:
    """Bytes and names of the deepest chain of each function that no other calls, deepest first."""

    @cache
    def deepest(address: Address) -> tuple[int, str]:
        function = found[address]
        rounded = -(-max(function.frame_bytes, 1) // FRAME_ROUNDING_BYTES) * FRAME_ROUNDING_BYTES
        below, path = max(map(deepest, function.callees), default=(0, ""))
        return rounded + below, f"{function.name} ({function.frame_bytes}){path and ' > '}{path}"

    called = {callee for function in found.values() for callee in function.callees}
    return sorted(map(deepest, found.keys() - called), reverse=True)


def self_test() -> None:
    store, load = INSTRUCTION.pack(0x7B, 0x1A, -8, 0), INSTRUCTION.pack(0x79, 0xA1, -24, 0)
    move, add = INSTRUCTION.pack(MOVE, 0xA2, 0, 0), INSTRUCTION.pack(ADD_IMMEDIATE, 2, 0, -72)
    assert [frame_bytes(code) for code in (store, store + load, move + load + add, add)] == [8, 24, 72, 0]
    found = {
        (1, 0): Function("hook", 33, ((0, 0), (0, 8))),
        (0, 0): Function("leaf", 0, ()),
        (0, 8): Function("stage", 448, ((0, 0),)),
    }
    assert chains(found) == [(544, "hook (33) > stage (448) > leaf (0)")]


def main(path: Path, bytes_max: int) -> None:
    found = chains(functions(path.read_bytes()))
    for size, names in found:
        print(f"{size:4} {names}")
    size, names = found[0]
    if size > bytes_max:
        sys.exit(f"{names} needs {size} of {bytes_max} bytes of stack. Move large locals to per-CPU memory.")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--self-test"]:
            self_test()
        case [argument]:
            main(Path(argument), KERNEL_BYTES_MAX)
        case [argument, limit] if limit.isdigit():
            main(Path(argument), int(limit))
        case _:
            sys.exit(__doc__)
