#!/usr/bin/env bash
# Adds to the root of an image the licences of all that it holds, and a record of each Debian package that a file is from.
# Scanners and sbom.py read those records. With SYSROOT there are none: unpacked packages have no database.
# Usage: notices.sh FOLDER
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
architecture=$(dpkg --print-architecture)
cd "$1"
packages=$(
    find . -type f ! -path './usr/local/*' -printf '%f\n' | while read -r name; do
        # By the name alone: the database may have a file below /lib or /usr/lib, and for another architecture.
        dpkg-query --search "*/lib/*-linux-gnu/$name" "*/bin/$name" 2>/dev/null || true
    done | sed -n 's/^\([a-z0-9.+-]*\):.*/\1/p' | sort -u
)
[ ! -d etc/ssl/certs ] || packages+=' ca-certificates'
for package in $packages; do
    install -D -m 644 -t "usr/share/doc/$package" "/usr/share/doc/$package/copyright"
    [ -z "${SYSROOT:-}" ] || continue
    mkdir -p var/lib/dpkg/status.d
    # This machine may have the package for two architectures.
    { dpkg-query --status "$package:$architecture" 2>/dev/null || dpkg-query --status "$package"; } >"var/lib/dpkg/status.d/$package"
done
install -D -m 644 -t usr/share/doc/clustermesh "$here/../../LICENSE"
"$here/../sbom.py" --notices >usr/share/doc/clustermesh/THIRD-PARTY-NOTICES
# Debian's copyright files refer to these texts.
cp -r /usr/share/common-licenses usr/share/
# A scanner needs the release, to know which advisories apply. Without records, it would call the image clean.
[ -n "${SYSROOT:-}" ] || install -m 644 /etc/os-release etc/
