#!/usr/bin/env bash
# Builds Gateway API's conformance suite and the servers of its pods, once per version, into the cache directory, and prints where.
set -euo pipefail
cd "$(dirname "$0")"

module=sigs.k8s.io/gateway-api/conformance
cache=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/judges/gateway-api
version=$(awk -v module=$module '$1 == module { print $2 }' go.mod)
folder=$cache/${version#v}-$(sha256sum mesh-echo/main.go | cut -c1-8)

say() { printf 'gateway-conformance: %s\n' "$*" >&2; }

if [ ! -d "$folder" ]; then
    say "building the conformance suite $version; this takes some minutes"
    mkdir -p "$cache"
    made=$(mktemp -d "$cache/.build-XXXXXX")
    trap 'rm -rf "$made"' EXIT
    # Nobody needs this cache once the programs are there; an interrupted build goes on from it.
    export GOCACHE=$cache/.compiled CGO_ENABLED=0 GOGC=400 GOMEMLIMIT=2GiB
    # The suite mostly waits, so optimising it would cost more time than it saves.
    flags=(-trimpath -buildvcs=false -gcflags="all=-N -l -dwarf=false" -ldflags="-s -w")
    go build "${flags[@]}" -o "$made/" "$module/echo-basic" ./mesh-echo
    go test -c -vet=off "${flags[@]}" -o "$made/suite.test" .
    chmod 755 "$made"
    mv -T "$made" "$folder" 2>/dev/null || rm -rf "$made"
    trap - EXIT
    rm -rf "$GOCACHE"
fi
# The lab packs the servers under the names that the suite's manifests use.
if [ ! -s "$folder/images" ]; then
    grep -rhoP --include='*.yaml' 'image: *\K\S+' "$(go list -m -f '{{.Dir}}' $module)" | sort -u >"$folder/images"
fi
printf '%s\n' "$folder"
