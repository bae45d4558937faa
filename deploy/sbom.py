#!/usr/bin/env python3
"""Prints a CycloneDX SBOM of the crates in the shipped programs, their eBPF programs included.

Usage: sbom.py VERSION
"""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# The first one links all the large programs.
PACKAGES = ["multicall", "cni", "encryption", "ebpf-programs", "ebpf-runtime"]


def components() -> list[dict[str, object]]:
    command = ["cargo", "tree", "--locked", "--edges", "normal,no-proc-macro", "--prefix", "none", "--format", "{p}|{l}|"]
    command += [f"--package=clustermesh-{name}" for name in PACKAGES]
    tree = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text(encoding="utf-8"))["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}
    found: dict[str, dict[str, object]] = {}
    for line in filter(None, tree.splitlines()):
        package, licence, _ = line.split("|")
        name, version = package.split()[0], package.split()[1].removeprefix("v")
        # Our own crates come from no registry, so they have no checksum.
        if checksum := checksums[name, version]:
            found[f"{name} {version}"] = {
                "type": "library",
                "name": name,
                "version": version,
                "purl": f"pkg:cargo/{name}@{version.replace('+', '%2B')}",
                "hashes": [{"alg": "SHA-256", "content": checksum}],
                # Old crates separate alternatives by a slash, which SPDX does not know.
                "licenses": [{"expression": " OR ".join(map(str.strip, licence.split("/")))}] if licence else [],
            }
    return [found[key] for key in sorted(found)]


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    product = {"type": "application", "name": "clustermesh", "version": sys.argv[1], "licenses": [{"expression": "Apache-2.0"}]}
    sbom = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "metadata": {"component": product}, "components": components()}
    print(json.dumps(sbom, indent=1))
