#!/usr/bin/env bash
# Packs the agent for machines outside Kubernetes as a Debian package.
# Usage: deb.sh PROGRAMS-FOLDER OUTPUT-FOLDER [COMPRESSION]    prints the path of the package
# DEBFULLNAME is the maintainer's name. DEBEMAIL is the address, with or without a name.
set -euo pipefail
built=$1
out=$2
# Every version of dpkg reads gzip.
compression=${3:-gzip}
here=$(cd "$(dirname "$0")" && pwd)

version=$("$built/clustermesh-vm" --version | awk '{print $2}')
architecture=$(dpkg --print-architecture)
made=$(mktemp -d)
trap 'rm -rf "$made"' EXIT
root=$made/root
mkdir -p "$root/usr/bin" "$root/usr/lib/systemd/system" "$root/usr/share/doc/clustermesh-vm" "$out"
chmod 755 "$made" "$root"
# The second one encrypts where the kernel has no WireGuard. The last two run once their units are enabled.
programs=(clustermesh-vm clustermesh-wireguard clustermesh-proxy clustermesh-runtime)
for program in "${programs[@]}"; do
    strip --strip-debug -o "$root/usr/bin/$program" "$built/$program"
    chmod 755 "$root/usr/bin/$program"
done
"$here/start.sh" --package "$root" "${programs[@]/#//usr/bin/}"
# `join` writes no unit of its own if this one starts the same program.
sed 's,/usr/local/bin/,/usr/bin/,' "$here/systemd/clustermesh-vm.service" \
    >"$root/usr/lib/systemd/system/clustermesh-vm.service"
cp "$here"/systemd/clustermesh-{proxy,runtime}.service "$root/usr/lib/systemd/system/"
cp "$here/../LICENSE" "$root/usr/share/doc/clustermesh-vm/copyright"
"$here/sbom.py" --notices >"$root/usr/share/doc/clustermesh-vm/THIRD-PARTY-NOTICES"

# The C library of the machine that built the programs may be newer than some others. A release's agent needs none.
libc=$(readelf --version-info "$root"/usr/bin/* | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -1)
kib=$(du -sk --apparent-size "$root" | cut -f1)
cp -r "$here/debian" "$root/DEBIAN"
# For `dpkg --verify`.
(cd "$root" && find usr -type f -exec md5sum {} + | sort -k2 >DEBIAN/md5sums)
sed -i "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@KIB@/$kib/; s/@LIBC@/${libc#GLIBC_}/" "$root/DEBIAN/control"
[ -z "${CLUSTERMESH_COMMIT:-}" ] || printf ' .\n Built from commit %s.\n' "$CLUSTERMESH_COMMIT" >>"$root/DEBIAN/control"
maintainer=${DEBEMAIL:-root@localhost}
[[ $maintainer = *'<'* ]] || maintainer="${DEBFULLNAME:-Clustermesh developers} <$maintainer>"
printf 'Maintainer: %s\n' "$maintainer" >>"$root/DEBIAN/control"
chmod 755 "$root"/DEBIAN/{postinst,prerm,postrm}
package=$out/clustermesh-vm_${version}_$architecture.deb
dpkg-deb "-Z$compression" --root-owner-group --build "$root" "$made/package.deb" >/dev/null
mv "$made/package.deb" "$package"
chmod 644 "$package"
printf '%s\n' "$package"
