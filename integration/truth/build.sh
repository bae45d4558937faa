#!/usr/bin/env bash
# Builds cyclonus, which knows what network policies of Kubernetes mean, once per version, into the cache folder, and
# prints where it is.
set -euo pipefail
cd "$(dirname "$0")"

cache=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/judges/cyclonus
version=$(awk '$1 == "github.com/mattfenwick/cyclonus" { print $2 }' go.mod)
program=$cache/${version#v}/cyclonus

say() { printf 'truth: %s\n' "$*" >&2; }

if [ ! -x "$program" ]; then
    say "building cyclonus $version; this takes five minutes of a processor"
    mkdir -p "$(dirname "$program")"
    CGO_ENABLED=0 go build -trimpath -buildvcs=false -ldflags='-s -w' -o "$program.new" github.com/mattfenwick/cyclonus/cmd/cyclonus
    mv "$program.new" "$program"
fi
printf '%s\n' "$program"
