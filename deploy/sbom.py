#!/usr/bin/env python3
"""Lists what the shipped programs contain of others, their eBPF programs included.

Usage: sbom.py VERSION [IMAGE]   a CycloneDX SBOM; with the file of an image, its Debian packages too. Reads CLUSTERMESH_COMMIT
       sbom.py --notices         the licence texts
"""

import json
import os
import platform
import re
import subprocess
import sys
import tarfile
import tomllib
from dataclasses import dataclass
from email.parser import BytesHeaderParser
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# The first one links all the large programs.
PACKAGES = ["multicall", "cni", "encryption", "ebpf-programs", "ebpf-runtime"]
LICENCE_FILES = ("license", "licence", "copying", "copyright", "notice", "unlicense")
# The agents link `wireguard-control`. The image and the RPM name the same licences.
LICENCE = "Apache-2.0 AND LGPL-2.1-or-later"
LGPL = Path("/usr/share/common-licenses/LGPL-2.1")
NOTICES_HEAD = """\
Clustermesh's programs contain the crates below, and Rust's standard library (MIT OR Apache-2.0).
The static programs `clustermesh` and `clustermesh-cni` also contain the GNU C Library (LGPL-2.1-or-later).
To link them with another version of a library, build them from Clustermesh's sources. Each crate's source is on crates.io.
A crate that has no text of its own below is under the standard text of its licence, which other crates there have.
"""


@dataclass(frozen=True, order=True)
class Crate:
    name: str
    version: str
    licence: str
    checksum: str


def crates() -> list[Crate]:
    command = ["cargo", "tree", "--locked", "--edges", "normal,no-proc-macro", "--prefix", "none", "--format", "{p}|{l}|"]
    command += [f"--package=clustermesh-{name}" for name in PACKAGES]
    tree = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text(encoding="utf-8"))["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    found: set[Crate] = set()
    for line in filter(None, tree.splitlines()):
        package, licence, _ = line.split("|")
        name, version = package.split()[0], package.split()[1].removeprefix("v")
        # Our own crates come from no registry, so they have no checksum.
        if checksum := checksums[name, version]:
            # Old crates separate alternatives by a slash, which SPDX does not know.
            found.add(Crate(name, version, " OR ".join(map(str.strip, licence.split("/"))), checksum))
    return sorted(found)


def component(crate: Crate) -> dict[str, object]:
    return {
        "type": "library",
        "name": crate.name,
        "version": crate.version,
        "purl": f"pkg:cargo/{crate.name}@{crate.version.replace('+', '%2B')}",
        "hashes": [{"alg": "SHA-256", "content": crate.checksum}],
        "licenses": [{"expression": crate.licence}] if crate.licence else [],
    }


def debian_components(image: str) -> list[dict[str, object]]:
    """Reads the records that image/notices.sh has written."""
    found: list[dict[str, object]] = []
    vendor = platform.freedesktop_os_release()["ID"]
    with tarfile.open(image) as outer, tarfile.open(fileobj=outer.extractfile("layer.tar")) as layer:
        for member in layer:
            if "/var/lib/dpkg/status.d/" in member.name and (record := layer.extractfile(member)):
                fields = BytesHeaderParser().parsebytes(record.read())
                name, version = fields["Package"], fields["Version"]
                purl = f"pkg:deb/{vendor}/{name}@{version.replace('+', '%2B')}?arch={fields['Architecture']}"
                found.append({"type": "library", "name": name, "version": version, "purl": purl})
    return found


def sbom(version: str, image: str | None = None) -> str:
    product: dict[str, object] = {"type": "application", "name": "clustermesh", "version": version, "licenses": [{"expression": LICENCE}]}
    if commit := os.environ.get("CLUSTERMESH_COMMIT"):
        product["pedigree"] = {"commits": [{"uid": commit}]}
    components = [*map(component, crates()), *(debian_components(image) if image else [])]
    head = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1}
    return json.dumps({**head, "metadata": {"component": product}, "components": components}, indent=1)


def source_of(crate: Crate) -> Path:
    home = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo")
    for source in sorted(home.glob(f"registry/src/*/{crate.name}-{crate.version}")):
        return source
    sys.exit(f"sbom.py: the source of {crate.name} {crate.version} is not in {home}; run `cargo fetch`")


def notices() -> str:
    """Names each crate, then prints each distinct text once, below its crates."""
    lines = [NOTICES_HEAD]
    texts = {LGPL.read_text(encoding="utf-8").strip(): ["everything under the LGPL"]}
    for crate in crates():
        source = source_of(crate)
        authors = tomllib.loads((source / "Cargo.toml").read_text(encoding="utf-8"))["package"].get("authors")
        lines.append(f"{crate.name} {crate.version}: {crate.licence}" + (f"; by {', '.join(authors)}" if authors else ""))
        # Some crates have their copyright notice only in the source.
        if (main := source / "src/lib.rs").is_file():
            lines += re.findall(r"(?m)^//( +Copyright .*)", main.read_text(encoding="utf-8", errors="replace"))
        # Crates that wrap a C library have its licence in a directory below.
        for file in sorted(source.rglob("*")):
            if file.name.lower().startswith(LICENCE_FILES) and file.suffix != ".rs" and file.is_file():
                text = file.read_text(encoding="utf-8", errors="replace").strip()
                texts.setdefault(text, []).append(f"{crate.name} {crate.version}")
    for text, users in texts.items():
        lines.append(f"\n{'=' * 79}\nFor {', '.join(dict.fromkeys(users))}:\n\n{text}")
    return "\n".join(lines)


if __name__ == "__main__":
    if sys.argv[1:] == ["--notices"]:
        sys.stdout.buffer.write(f"{notices()}\n".encode())
    elif len(sys.argv) in (2, 3):
        print(sbom(*sys.argv[1:]))
    else:
        sys.exit(__doc__)
