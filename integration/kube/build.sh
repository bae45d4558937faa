#!/usr/bin/env bash
# Builds the programs of Kubernetes that the lab clusters run, once per version, into the cache folder, and prints where.
# Usage: build.sh [prebuilt]    with `prebuilt`: conda-forge's older version with Helm and etcd, where micromamba exists
set -euo pipefail
cd "$(dirname "$0")"

if [ "${1:-}" = prebuilt ]; then
    ../../deploy/conda.sh kubernetes-{server,node,client}=1.34.3 kubernetes-helm=4.2.0 etcd=3.4.16 && exit
    ../references/build.sh >/dev/null
fi

cache=${CLUSTERMESH_KUBE:-${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/kube}
version=$(awk '$1 == "k8s.io/kubernetes" { print $2 }' go.mod)
folder=$cache/${version#v}

say() { printf 'kube: %s\n' "$*" >&2; }

if [ ! -d "$folder" ]; then
    say "building Kubernetes $version; this takes some minutes"
    mkdir -p "$cache"
    made=$(mktemp -d "$cache/.build-XXXXXX")
    trap 'rm -rf "$made"' EXIT
    # Gigabytes that nobody needs once the programs are there; an interrupted build goes on from them.
    export GOCACHE=$cache/.compiled
    minor=${version#v1.}
    stamp=k8s.io/component-base/version
    # One call, so that linking one program overlaps with compiling others. Without cgo the programs need no library.
    # The compiler takes a sixth less time when it may use more memory.
    CGO_ENABLED=0 GOGC=400 GOMEMLIMIT=2GiB go build -trimpath -buildvcs=false -o "$made/" \
        -ldflags="-s -w -X $stamp.gitVersion=$version -X $stamp.gitMajor=1 -X $stamp.gitMinor=${minor%%.*}" \
        k8s.io/kubernetes/cmd/{kube-apiserver,kube-controller-manager,kube-proxy,kube-scheduler,kubectl,kubelet}
    chmod 755 "$made"
    # Another build may have been faster; both are equal.
    mv -T "$made" "$folder" 2>/dev/null || rm -rf "$made"
    trap - EXIT
    rm -rf "$GOCACHE"
fi
printf '%s\n' "$folder"
