"""Becomes another program without an exec, as a process that CRIU restores does. Then it opens /etc/passwd."""
import ctypes
import os
import struct
import sys

MAP_PRIVATE_ANONYMOUS, PROT_ALL, MREMAP_TO, PR_SET_MM, PR_SET_MM_MAP = 0x22, 7, 3, 35, 14
libc, word = ctypes.CDLL(None), ctypes.c_ulong
libc.mmap.restype = word
mmap, mremap = libc.mmap, libc.mremap

with open(sys.argv[1], "w") as procs:
    procs.write("0")
open("/etc/passwd").close()
open("set-up", "w").close()

# The kernel replaces only a binary that is not mapped. Here that is the dynamic linker, which is idle.
binary = os.readlink("/proc/self/exe")
for line in open("/proc/self/maps").read().splitlines():
    if line.endswith(binary):
        start, end = (int(text, 16) for text in line.split()[0].split("-"))
        size = word(end - start)
        copy = mmap(None, size, PROT_ALL, MAP_PRIVATE_ANONYMOUS, -1, word(0))
        ctypes.memmove(copy, start, end - start)
        mremap(word(copy), size, size, MREMAP_TO, word(start))
addresses = range(1 << 20, 12 << 20, 1 << 20)
layout = struct.pack("12Q2I", *addresses, 0, 0, os.open("/bin/true", os.O_RDONLY))
assert libc.prctl(PR_SET_MM, word(PR_SET_MM_MAP), layout, word(len(layout)), word(0)) == 0
os.open("/etc/passwd", os.O_RDONLY)
os._exit(0)
