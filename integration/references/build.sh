#!/usr/bin/env bash
# Builds the programs of others that ours are judged by, once per version, into the cache folder, and prints where.
# Usage: build.sh [etcd | wireguard | cnitool | kafka | tetragon | spiffe | http]
set -euo pipefail
cd "$(dirname "$0")"

cache=${CLUSTERMESH_PEERS:-${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/peers}

say() { printf 'references: %s\n' "$*" >&2; }

version_of() { awk -v module="$1" '$1 == module { print substr($2, 2); exit }' go.mod; }

# Usage: build FOLDER NAME=PACKAGE...; a folder that exists is complete.
build() {
    local folder=$cache/$1 package
    shift
    if [ ! -d "$folder" ]; then
        say "building $(basename "$folder")"
        mkdir -p "$cache"
        made=$(mktemp -d "$cache/.build-XXXXXX")
        trap 'rm -rf "$made"' EXIT
        for package in "$@"; do
            go build -trimpath -buildvcs=false -ldflags='-s -w' -o "$made/${package%%=*}" "${package#*=}"
        done
        chmod 755 "$made"
        # Another build may have been faster; both are equal.
        mv -T "$made" "$folder" 2>/dev/null || rm -rf "$made"
        trap - EXIT
    fi
    printf '%s\n' "$folder"
}

build_etcd() {
    local etcd
    etcd=$(version_of go.etcd.io/etcd/server/v3)
    build "etcd-$etcd" \
        etcd=go.etcd.io/etcd/server/v3 \
        etcdctl=go.etcd.io/etcd/etcdctl/v3 \
        etcdutl=go.etcd.io/etcd/etcdutl/v3
}

build_wireguard() {
    local version=0.7.1
    # A module of its own: it must not choose etcd's dependencies.
    cd wireguard
    build "wireguard-go-$(version_of golang.zx2c4.com/wireguard)" wireguard-go=golang.zx2c4.com/wireguard
    if [ ! -x "$cache/boringtun-$version/bin/boringtun-cli" ]; then
        say "building boringtun-$version"
        made=$(mktemp -d "$cache/.build-XXXXXX")
        trap 'rm -rf "$made"' EXIT
        CARGO_TARGET_DIR=$made/target cargo install --quiet boringtun-cli --version "$version" --locked --root "$made" >&2
        rm -rf "$made/target"
        chmod 755 "$made"
        mv -T "$made" "$cache/boringtun-$version" 2>/dev/null || rm -rf "$made"
        trap - EXIT
    fi
    printf '%s\n' "$cache/boringtun-$version"
}

build_cnitool() {
    # A module of its own, for the same reason.
    cd cnitool
    build "cnitool-$(version_of github.com/containernetworking/cni)" cnitool=github.com/containernetworking/cni/cnitool
}

build_tetragon() {
    cd tetragon
    build "tetragon-api-$(version_of github.com/cilium/tetragon/api)" tetragon-client=.
}

build_spiffe() {
    cd spiffe
    build "go-spiffe-$(version_of github.com/spiffe/go-spiffe/v2)" spiffe-client=.
}

build_http() {
    cd http
    build "h2spec-$(version_of github.com/summerwind/h2spec)" h2spec=github.com/summerwind/h2spec/cmd/h2spec
    build "grpc-interop-$(version_of google.golang.org/grpc)" \
        client=google.golang.org/grpc/interop/client \
        server=google.golang.org/grpc/interop/server
}

# The directory holds the broker's jars.
build_kafka() {
    local folder
    folder=$cache/kafka-$(sed -n 's|.*<kafka.version>\(.*\)</.*|\1|p' kafka/pom.xml)
    if [ ! -d "$folder" ]; then
        say "fetching $(basename "$folder")"
        mkdir -p "$cache"
        made=$(mktemp -d "$cache/.build-XXXXXX")
        trap 'rm -rf "$made"' EXIT
        MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1" mvn --batch-mode --quiet --strict-checksums --file kafka/pom.xml \
            org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies -DoutputDirectory="$made" >&2
        chmod 755 "$made"
        mv -T "$made" "$folder" 2>/dev/null || rm -rf "$made"
        trap - EXIT
    fi
    printf '%s\n' "$folder"
}

"build_${1:-etcd}"
