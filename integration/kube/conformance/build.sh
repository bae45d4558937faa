#!/usr/bin/env bash
# Builds Kubernetes' own tests, the program of their pods, a cluster's DNS, and Helm, once per version, into the cache folder,
# and prints where.
set -euo pipefail
cd "$(dirname "$0")"

cache=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/judges/kube
version=$(awk '$1 == "k8s.io/kubernetes" { print $2 }' go.mod)
folder=$cache/${version#v}

say() { printf 'kube-conformance: %s\n' "$*" >&2; }

if [ ! -d "$folder" ]; then
    say "building the tests of Kubernetes $version; this takes ten minutes of a processor"
    mkdir -p "$cache"
    made=$(mktemp -d "$cache/.build-XXXXXX")
    trap 'rm -rf "$made"' EXIT
    # Gigabytes that nobody needs once the programs are there; an interrupted build goes on from them.
    export GOCACHE=$cache/.compiled CGO_ENABLED=0 GOGC=400 GOMEMLIMIT=2GiB
    flags=(-trimpath -buildvcs=false -ldflags="-s -w -X k8s.io/component-base/version.gitVersion=$version")
    go build "${flags[@]}" -o "$made/" k8s.io/kubernetes/test/images/agnhost helm.sh/helm/v3/cmd/helm
    go build "${flags[@]}" -o "$made/coredns" ./dns
    go test -c -vet=off "${flags[@]}" -o "$made/e2e.test" k8s.io/kubernetes/test/e2e
    # Its server of TLS reads these. Go's copies are read-only.
    install -m 644 "$(go list -f '{{.Dir}}' k8s.io/kubernetes/test/images/agnhost/porter)"/localhost.{crt,key} "$made/"
    chmod 755 "$made"
    mv -T "$made" "$folder" 2>/dev/null || rm -rf "$made"
    trap - EXIT
    rm -rf "$GOCACHE"
fi
# The server of one test. It is small, so a folder that lacks it is not built anew.
server=regression-issue-74839
if [ ! -x "$folder/$server" ]; then
    CGO_ENABLED=0 go build -trimpath -buildvcs=false -ldflags="-s -w" -o "$folder/$server" "k8s.io/kubernetes/test/images/$server"
fi
printf '%s\n' "$folder"
