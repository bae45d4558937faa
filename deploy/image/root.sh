#!/usr/bin/env bash
# Fills a folder with programs and the libraries that they load: the whole of an image, without a base to fetch.
# Programs are taken from PROGRAMS, and those that are not there from this machine. It fails if one cannot start in the image.
# Usage: root.sh FOLDER PROGRAMS NAME[=FILE]...
# Names with the same FILE become hard links to one copy of it.
# With SYSROOT, a folder of unpacked Debian packages for arm64, everything is taken from PROGRAMS and from there.
set -euo pipefail
sysroot=${SYSROOT:-}
processor=$(uname -m)
[ -z "$sysroot" ] || processor=aarch64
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

# Copies a file of the system to the same path in the image. Debian 13 has all of /lib below /usr.
# Usage: copy_file PATH USER
copy_file() {
    local file
    [ ! -e "$root$1" ] || return 0
    for file in "$sysroot"{,/usr}"$1"; do
        [ -f "$file" ] || continue
        install -D -m 755 "$file" "$root$1"
        copy_libraries "$file"
        return
    done
    printf 'image: %s needs %s, which is not installed in %s\n' "$2" "$1" "${sysroot:-this system}" >&2
    return 2
}

# Copies the loader and the libraries of a file, and theirs. `ldd` would prefer a compiler's own libraries, in a directory
# that the image's loader does not search. The image's licences and its SBOM also describe the system's packages.
copy_libraries() {
    local library
    for library in $(LC_ALL=C readelf -ld "$1" | sed -n 's/.*program interpreter: \(.*\)\]$/\1/p; s/.*(NEEDED).*\[\(.*\)\]$/\1/p'); do
        case $library in
            /*) copy_file "$library" "$1" ;;
            # The C library names the loader, which is there already.
            ld-linux-*) ;;
            *) copy_file "/lib/$processor-linux-gnu/$library" "$1" ;;
        esac
    done
}

mkdir -p "$root"/{etc,run,usr/local/bin,var}
install -d -m 1777 "$root/tmp"
declare -A placed
places=()
for entry in "$@"; do
    name=${entry%=*}
    program=$programs/${entry#*=}
    place=/usr/local/bin/$name
    if [ -n "${placed[$program]:-}" ]; then
        ln "$root${placed[$program]}" "$root$place"
        places+=("$place")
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
    copy_libraries "$program"
    places+=("$place")
done
# The server fetches keys of `[[issuers]]` from hosts that these authorities vouch for. Those that this machine's owner has added stay out.
authorities=/usr/share/ca-certificates/mozilla
if [ -d "$authorities" ]; then
    mkdir -p "$root/etc/ssl/certs"
    cat "$authorities"/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
fi
"$(dirname "$0")/../start.sh" "$root" "${places[@]}"
