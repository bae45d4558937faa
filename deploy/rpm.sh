#!/usr/bin/env bash
# Packs the files of the VM's Debian package as an RPM.
# Usage: rpm.sh DEB OUTPUT-FOLDER
set -euo pipefail
made=$(mktemp -d)
trap 'rm -rf "$made"' EXIT
dpkg-deb --raw-extract "$1" "$made/deb"
programs=("$made"/deb/usr/bin/*)
"$(dirname "$0")/start.sh" --package "$made/deb" "${programs[@]#"$made/deb"}"
dpkg-deb --field "$1" Description | sed '1d; s/^ //; s/^\.$//' >"$made/description"
rpmbuild -bb --quiet --define "_topdir $made" --define "_tmppath $made" --define "_dbpath $made/db" --define "_rpmdir $(realpath "$2")" \
    --define "deb_version $(dpkg-deb --field "$1" Version)" "$(dirname "$0")/clustermesh-vm.spec"
