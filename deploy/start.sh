#!/usr/bin/env bash
# Starts programs where they have only the files of their image or package, and fails if one cannot start.
# Usage: start.sh ROOT PROGRAM...              each PROGRAM is a path inside the directory ROOT
#        start.sh --package ROOT PROGRAM...    the same beside the libraries that debian/control depends on
# A program for another processor cannot run here. Its loader, its libraries and their symbol versions are checked instead.
set -euo pipefail
export LC_ALL=C

fail() {
    printf '%s cannot start with only the files that are shipped with it: %s\n' "$program" "$*" >&2
    exit 2
}

processor_of() {
    readelf --file-header "$1" | sed -n 's/^ *Machine: *//p'
}

# Prints the path of a library. A root has no ld.so.cache, so its loader looks only in its built-in directory.
# Usage: find_library NAME
find_library() {
    # The C library names the loader as one of its libraries.
    if [ "$1" = "${loader##*/}" ]; then
        printf '%s\n' "$root$loader"
    else
        compgen -G "$root/lib/*-linux-gnu/$1"
    fi
}

# Usage: check_libraries FILE
check_libraries() {
    local name path version
    [ -z "${checked[$1]:-}" ] || return 0
    checked[$1]=yes
    for name in $(readelf --dynamic "$1" | sed -n 's/.*(NEEDED).*\[\(.*\)\]$/\1/p'); do
        path=$(find_library "$name") || fail "${1##*/} needs the library $name, which is missing"
        check_libraries "$path"
        [ -n "${defined[$path]:-}" ] || defined[$path]=" $(readelf -VW "$path" | awk '$2 == "Rev:" { printf "%s ", $NF }')"
        for version in $(readelf -VW "$1" | awk -v name="$name" '$4 == "File:" { file = $5 } file == name && $2 == "Name:" && $5 != "WEAK" { print $3 }'); do
            [[ ${defined[$path]} = *" $version "* ]] || fail "${1##*/} needs $version of $name, which is too old for that"
        done
    done
}

run() {
    local option enter=("$(type -P unshare)" --root="$root") said
    case ${program##*/} in
        clustermesh-lab-*) option=--help ;;
        clustermesh*) option=--version ;;
        ip) option=-V ;;
        # The lab's images have programs of others, and some of them serve for ever whatever their arguments are.
        *) return 0 ;;
    esac
    # Root needs no user namespace, and a container may forbid one.
    [ "$(id -u)" = 0 ] || enter+=(--map-root-user)
    # A CNI plugin reads its command from this variable.
    said=$(timeout 60 env -i CNI_COMMAND=VERSION "${enter[@]}" "$program" "$option" </dev/null 2>&1) ||
        fail "exit status $?: $said"
}

# Links the files of ROOT into another directory, and adds Debian's libraries. A compiler may have its own, which users lack.
add_dependencies() {
    local depends package file
    installed=$(mktemp -d "$root.XXXXXX")
    trap 'rm -rf "$installed"' EXIT
    cp -al "$root/." "$installed"
    root=$installed
    depends=$(sed -n '/^Depends:/{s/^Depends://; s/([^)]*)//g; s/,//g; p}' "$(dirname "$0")/debian/control")
    for package in $depends; do
        dpkg-query --listfiles "$package:$(dpkg --print-architecture)" | grep -E '/(lib64|lib|[^/]*-linux-gnu)/[^/]*\.so\.[0-9]+$' |
            while read -r file; do install -D "$file" "$root${file#/usr}"; done
    done
}

is_package=
[ "${1:-}" != --package ] || { is_package=yes && shift; }
[ $# -ge 2 ] || { sed -n '2,5s/^# //p' "$0" >&2; exit 2; }
root=$(realpath "$1")
shift
[ -z "$is_package" ] || add_dependencies
declare -A checked defined
for program in "$@"; do
    [ -x "$root$program" ] || fail "there is no such program"
    loader=$(readelf --program-headers "$root$program" | sed -n 's/.*program interpreter: \(.*\)\]$/\1/p')
    [ -z "$loader" ] || [ -x "$root$loader" ] || fail "its loader $loader is missing"
    check_libraries "$root$program"
    [ "$(processor_of "$root$program")" != "$(processor_of "$BASH")" ] || run
done
