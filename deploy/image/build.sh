#!/usr/bin/env bash
# Builds the image and writes it to a file that `ctr -n k8s.io images import` and `docker load` take.
# Usage: build.sh PROGRAMS FILE [NAME:TAG]    the default name is the chart's; CLUSTERMESH_COMMIT becomes a label
# With ARCH=arm64 on another machine, the programs are those of a cross-build, and `setup.sh arm64` has unpacked the others.
# OTHER_AGENT is the file clustermesh-vm-ARCHITECTURE, which the server offers to VMs with another processor.
set -euo pipefail
architecture=$(dpkg --print-architecture)
if [ "${ARCH:-$architecture}" != "$architecture" ]; then
    architecture=$ARCH
    export SYSROOT=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/tools/$ARCH
fi
programs=$(realpath "$1")
file=$(realpath "$2")
other_agent=${OTHER_AGENT:+$(realpath "$OTHER_AGENT")}
cd "$(dirname "$0")"
# The programs of a cross-build cannot be asked.
version=$(sed -n 's/^appVersion: //p' ../kubernetes/chart/Chart.yaml)
name=${3:-clustermesh:$version}
# As for docker, so that the same name pushes and pulls it.
[[ ${name##*/} = *:* ]] || name+=:latest

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mapfile -t contents <contents
# Some pods run as another user than root.
umask 022
./root.sh "$work/root" "$programs" "${contents[@]}"
[ -z "$other_agent" ] || install -m 755 -t "$work/root/usr/local/bin" "$other_agent"
./notices.sh "$work/root"
cd "$work"
tar=(tar --create --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner)
"${tar[@]}" --file layer.tar --directory root .
cat >config.json <<END
{
  "architecture": "$architecture",
  "os": "linux",
  "config": {
    "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
    "Labels": {
      "org.opencontainers.image.title": "clustermesh",
      "org.opencontainers.image.licenses": "Apache-2.0 AND LGPL-2.1-or-later",
      "org.opencontainers.image.version": "$version",
      "org.opencontainers.image.revision": "${CLUSTERMESH_COMMIT:-}"
    }
  },
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -d' ' -f1)"]}
}
END
printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]\n' "$name" >manifest.json
"${tar[@]}" --file "$file" manifest.json config.json layer.tar
printf '%s: %s, %s\n' "$name" "$file" "$(du -h --apparent-size "$file" | cut -f1)"
