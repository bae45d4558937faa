#!/usr/bin/env bash
# Builds the programs of the last release, once, into the cache directory. Upgrades are tested from them.
# Usage: build.sh                         prints the directory of its programs, with its sources in `tree`
#        build.sh --optimised PROGRAM...  the same for optimised programs, which benchmarks compare with
set -euo pipefail
cd "$(dirname "$0")"

# 0.3.0
commit=93747dc48a3a1b2bee0db9a9047c869d557b7326
programs=(clustermesh clustermesh-{server,node,cni,wireguard,vm,proxy,bgp,runtime,kubernetes})
cache=${CLUSTERMESH_OLDER:-${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/older}
target=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/target}
top=$(git rev-parse --show-toplevel)
profile=dev output=debug suffix='' packages=(--workspace --exclude clustermesh-ebpf-programs)

say() { printf 'older: %s\n' "$*" >&2; }

# Puts a commit's tree into the folder `older-COMMIT` of a workspace of its own. It keeps its compiler and its libraries.
# Crates of the workspace stay apart: cargo names their files by the path below the workspace, too.
lay_out() {
    local made=$1 inner=older-${commit:0:12} file
    mkdir "$made/$inner"
    git -C "$top" archive "$commit" | tar -x -C "$made/$inner"
    for file in Cargo.lock rust-toolchain.toml; do mv "$made/$inner/$file" "$made/"; done
    # Libraries are the same ones only if they are compiled in the same way: the profiles are today's.
    {
        sed -e '/^\[profile\./,$d' -e "s|^    \"\(.*\)\",\$|    \"$inner/\1\",|" -e "s|path = \"|path = \"$inner/|" \
            "$made/$inner/Cargo.toml"
        sed -n '/^\[profile\./,$p' "$top/Cargo.toml"
    } >"$made/Cargo.toml"
    rm "$made/$inner/Cargo.toml"
    # Kernel programs have one name in all builds.
    sed -i 's|join("ebpf")|join("ebpf-older")|' "$made/$inner/ebpf/"*.rs
}

build() {
    local folder=$cache/${commit:0:12}$suffix program wanted=()
    # Two builds at once would do the same work twice.
    mkdir -p "$cache"
    exec 9>"$cache/.lock"
    flock 9
    for program in "$@"; do
        [ -x "$folder/$program" ] || wanted+=("$program")
    done
    if [ ${#wanted[@]} -gt 0 ]; then
        if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
            say "commit $commit is not in this clone: it is shallow, or not of this repository."
            say "git fetch --unshallow, or: git fetch origin $commit"
            exit 2
        fi
        say "building ${wanted[*]} of ${commit:0:12}"
        made=$(mktemp -d "$cache/.build-XXXXXX")
        trap 'rm -rf "$made"' EXIT
        lay_out "$made"
        # Finished programs go elsewhere: today's have the same names.
        (cd "$made" && CARGO_BUILD_BUILD_DIR=$target CARGO_TARGET_DIR=$made/out CARGO_INCREMENTAL=0 \
            cargo build --locked --quiet --profile "$profile" "${packages[@]}" "${wanted[@]/#/--bin=}" >&2)
        mkdir -p "$folder/tree"
        git -C "$top" archive "$commit" | tar -x -C "$folder/tree"
        for program in "${wanted[@]}"; do
            strip --strip-debug -o "$folder/.new" "$made/out/$output/$program"
            chmod 755 "$folder/.new"
            mv "$folder/.new" "$folder/$program"
        done
        rm -rf "$made"
        trap - EXIT
    fi
    exec 9>&-
    printf '%s\n' "$folder"
}

if [ "${1:-}" = --optimised ]; then
    [ $# -ge 2 ] || { say "usage: build.sh --optimised PROGRAM..."; exit 2; }
    # Selecting the workspace would enable the features of its tests.
    profile=release output=release suffix=-optimised
    packages=(--package=clustermesh-{bgp,cli,cni,encryption,kubernetes,multicall,node,proxy,runtime,server,vm-agent})
    programs=("${@:2}")
fi
build "${programs[@]}"
