#!/usr/bin/env bash
# Packs built programs, units and sample configurations for machines without sources, and writes their SBOM beside them.
# Usage: dist.sh PROGRAMS-FOLDER OUTPUT-FOLDER    prints the path of the package
set -euo pipefail
built=$1
out=$2
here=$(cd "$(dirname "$0")" && pwd)
programs=(clustermesh clustermesh-server clustermesh-proxy clustermesh-node clustermesh-bgp clustermesh-cni clustermesh-wireguard clustermesh-runtime clustermesh-vm)

version=$("$built/clustermesh" --version | awk '{print $2}')
name=clustermesh-$version-linux-$(uname -m)
made=$(mktemp -d)
trap 'rm -rf "$made"' EXIT
mkdir -p "$made/$name/bin" "$out"
for program in "${programs[@]}"; do
    # Names of functions stay, for backtraces; the rest is most of a program's size.
    strip --strip-debug -o "$made/$name/bin/$program" "$built/$program"
    chmod 755 "$made/$name/bin/$program"
done
"$here/start.sh" --package "$made/$name" "${programs[@]/#//bin/}"
cp -r "$here/systemd" "$here/config" "$here/INSTALL.md" "$here/../LICENSE" "$made/$name/"
"$here/sbom.py" --notices >"$made/$name/THIRD-PARTY-NOTICES"
tar -C "$made" --owner=0 --group=0 -czf "$out/.$name.tar.gz" "$name"
mv "$out/.$name.tar.gz" "$out/$name.tar.gz"
(cd "$out" && sha256sum "$name.tar.gz" >"$name.tar.gz.sha256")
"$here/sbom.py" "$version" >"$out/$name.cdx.json"
printf '%s\n' "$out/$name.tar.gz"
