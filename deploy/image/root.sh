#!/usr/bin/env bash
# Fills a folder with programs and the libraries that they load: the whole of an image, without a base to fetch.
# Programs are taken from PROGRAMS, and those that are not there from this machine.
# Usage: root.sh FOLDER PROGRAMS NAME[=FILE]...
# Names with the same FILE become hard links to one copy of it.
# With SYSROOT, a folder of unpacked Debian packages for arm64, everything is taken from PROGRAMS and from there.
set -euo pipefail
sysroot=${SYSROOT:-}
root=$1
programs=$2
shift 2

# Prints the path in SYSROOT of a program. `bin` comes first, because `sbin` may have a link to this machine's own.
find_foreign() {
    local folder
    for folder in /usr/bin /bin /usr/sbin /sbin; do
        [ ! -f "$sysroot$folder/$1" ] || { printf '%s\n' "$folder/$1"; return; }
    done
    printf 'image: %s is neither in %s nor in %s\n' "$1" "$programs" "$sysroot" >&2
    return 2
}

# Copies the libraries of a program that cannot run here, and theirs.
copy_foreign() {
    local library place found
    for library in $(readelf -ld "$1" 2>/dev/null | sed -n 's/.*program interpreter: \(.*\)\]$/\1/p; s/.*(NEEDED).*\[\(.*\)\]$/\1/p'); do
        found=
        for place in "$library" {/usr,}/lib/aarch64-linux-gnu/"$library"; do
            [[ $place = /* && -f $sysroot$place ]] || continue
            found=$place
            break
        done
        [ -n "$found" ] || { printf 'image: %s needs %s, which is not in %s\n' "$1" "$library" "$sysroot" >&2; return 2; }
        if [ ! -e "$root$found" ]; then
            install -D -m 755 "$sysroot$found" "$root$found"
            copy_foreign "$sysroot$found"
        fi
    done
}

mkdir -p "$root"/{etc,run,usr/local/bin,var}
install -d -m 1777 "$root/tmp"
declare -A placed
for entry in "$@"; do
    name=${entry%=*}
    program=$programs/${entry#*=}
    place=/usr/local/bin/$name
    if [ -n "${placed[$program]:-}" ]; then
        ln "$root${placed[$program]}" "$root$place"
        continue
    fi
    placed[$program]=$place
    if [ ! -x "$program" ] && [ -n "$sysroot" ]; then
        place=$(find_foreign "$name")
        program=$sysroot$place
    elif [ ! -x "$program" ]; then
        program=$(type -P "$name") || { printf 'image: %s is neither in %s nor installed\n' "$name" "$programs" >&2; exit 2; }
        place=$(realpath "$(dirname "$program")")/$name
    fi
    mkdir -p "$(dirname "$root$place")"
    # Symbols are four fifths of a development build.
    "${sysroot:+aarch64-linux-gnu-}strip" -o "$root$place" "$program"
    chmod 755 "$root$place"
    if [ -n "$sysroot" ]; then
        copy_foreign "$program"
        continue
    fi
    while read -r library; do
        [ -e "$root$library" ] || install -D -m 755 "$library" "$root$library"
    done < <(ldd "$program" | grep -o '/[^ ]*')
done
# The server fetches keys of `[[issuers]]` from hosts that these authorities vouch for. Those that this machine's owner has added stay out.
authorities=/usr/share/ca-certificates/mozilla
if [ -d "$authorities" ]; then
    mkdir -p "$root/etc/ssl/certs"
    cat "$authorities"/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
fi
