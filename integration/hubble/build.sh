#!/usr/bin/env bash
# Builds programs of others, once per version, into the cache folder, and prints where.
# Usage: build.sh [hubble | clustermesh-apiserver | collector]; `hubble` comes with `hubble-relay`.
# `collector` is OpenTelemetry's.
set -euo pipefail
cd "$(dirname "$0")"

what=${1:-hubble}
cache=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/judges/$what

say() { printf '%s: %s\n' "$what" "$*" >&2; }

cilium=github.com/cilium/cilium
module=$cilium
case $what in
hubble) packages=("$cilium/hubble" "$cilium/hubble-relay") ;;
clustermesh-apiserver) packages=("$cilium/clustermesh-apiserver") ;;
collector)
    # A module of its own: it must not choose Cilium's dependencies.
    cd collector
    module=go.opentelemetry.io/collector/otelcol
    packages=(.)
    ;;
*) say "there is no such program"; exit 2 ;;
esac
version=$(awk -v module="$module" '$1 == module { print $2; exit }' go.mod)
folder=$cache/${version#v}

if [ ! -d "$folder" ]; then
    say "building $what $version; this takes ten minutes of a processor"
    mkdir -p "$cache"
    made=$(mktemp -d "$cache/.build-XXXXXX")
    trap 'rm -rf "$made"' EXIT
    # The command compares its version with the agents'.
    CGO_ENABLED=0 go build -trimpath -buildvcs=false -o "$made/" \
        -ldflags="-s -w -X $cilium/hubble/pkg.Version=$version" "${packages[@]}"
    chmod 755 "$made"
    # Another build may have been faster; both are equal.
    mv -T "$made" "$folder" 2>/dev/null || rm -rf "$made"
    trap - EXIT
fi
printf '%s\n' "$folder"
