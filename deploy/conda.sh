#!/usr/bin/env bash
# Installs prebuilt programs from conda-forge, once, into the cache directory, and prints the directory that has them.
# Fails without a word where there is no micromamba, or with FROM_SOURCE=1: the caller then builds them.
# Usage: conda.sh PACKAGE=VERSION...
set -euo pipefail
[ "${FROM_SOURCE:-0}" != 1 ] && command -v micromamba >/dev/null || exit 1

prefix=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/conda/$(IFS=+; printf '%s' "${*//=/-}")
# An environment cannot be moved into place: its programs may contain its path.
if [ ! -e "$prefix/complete" ]; then
    printf 'conda: installing %s\n' "$*" >&2
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$@" >&2
    touch "$prefix/complete"
fi
printf '%s\n' "$prefix/bin"
