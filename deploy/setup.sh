#!/usr/bin/env bash
# Installs what a fresh Debian 12 with rustup lacks, for the purposes that are named. Does nothing where all is there.
# Usage: setup.sh PURPOSE...    (build, demo, test, go, monitoring, lint, kafka, kube, conformance, image, arm64, browser, site, websockets, moto, proxies, fabric)
set -euo pipefail

tested() { sed -n "s/^$1 //p" "$(dirname "$0")/../ebpf/compiler"; }
bpf_linker_version=$(tested bpf-linker)
cargo_deny_version=0.19.0
cargo_nextest_version=0.9.132
mdbook_version=0.5.2
mdbook_mermaid_version=0.17.0
actionlint_version=1.7.12
# Tools that are compiled here. CI and people keep this folder; ~/.cargo/bin gets links to them.
tools=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/tools

say() { printf 'setup: %s\n' "$*" >&2; }

[ $# -gt 0 ] || { sed -n '2,3s/^# //p' "$0" >&2; exit 2; }
command -v cargo >/dev/null || { say "cargo not found: install rustup first (https://rustup.rs)"; exit 2; }

# Installs those of the packages that are missing.
packages() {
    local package wanted=()
    for package in "$@"; do
        dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || wanted+=("$package")
    done
    [ ${#wanted[@]} -gt 0 ] || return 0
    [ "$(id -u)" = 0 ] || { say "these packages are missing, and only root can install them: ${wanted[*]}"; exit 2; }
    say "installing packages: ${wanted[*]}"
    [ -n "${lists_are_new:-}" ] || apt-get update -qq
    lists_are_new=yes
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${wanted[@]}" >/dev/null
}

# Unpacks a package below the tools, so that its daemon does not start on this machine.
# Usage: unpack PACKAGE DIRECTORY PROGRAM
unpack() {
    local target=$tools/$2 unpacked
    [ ! -x "$target/$3" ] || return 0
    say "unpacking $1"
    mkdir -p "$tools"
    unpacked=$(mktemp -d "$tools/.$2-XXXXXX")
    [ "$(id -u)" != 0 ] || [ -n "${lists_are_new:-}" ] || apt-get update -qq
    lists_are_new=yes
    (cd "$unpacked" && apt-get download -qq -o APT::Sandbox::User=root "$1" && dpkg-deb -x "$1"_*.deb . && rm "$1"_*.deb)
    chmod 755 "$unpacked"
    rm -rf "$target"
    mv -T "$unpacked" "$target"
}

# Usage: tool NAME VERSION CARGO-OPTION...
tool() {
    local name=$1 version=$2 begun=$SECONDS
    shift 2
    if [ "$("$tools/bin/$name" --version 2>/dev/null | awk 'NR == 1 {sub(/^v/, "", $2); print $2}')" != "$version" ]; then
        # Somebody may have it already.
        [ "$("$name" --version 2>/dev/null | awk 'NR == 1 {sub(/^v/, "", $2); print $2}')" != "$version" ] || return 0
        say "compiling $name $version (a few minutes, once)"
        # These run for seconds: optimising them takes longer than it saves.
        env -u CARGO_TARGET_DIR CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off \
            CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_PROFILE_RELEASE_DEBUG=0 \
            cargo install --quiet "$name" --version "$version" --locked --no-default-features --root "$tools" "$@"
        say "$name is there after $((SECONDS - begun)) s"
    fi
    mkdir -p "$HOME/.cargo/bin"
    ln -sf "$tools/bin/$name" "$HOME/.cargo/bin/$name"
}

# Takes conda-forge's build where there is one, because compiling takes minutes.
# Usage: prebuilt_tool NAME VERSION CARGO-OPTION...
prebuilt_tool() {
    local prebuilt
    if prebuilt=$("$(dirname "$0")/conda.sh" "$1=$2"); then
        mkdir -p "$HOME/.cargo/bin"
        ln -sf "$prebuilt/$1" "$HOME/.cargo/bin/$1"
    else
        tool "$@"
    fi
}

for_build() {
    # The kernel programs need a compiler with the sources of core. A rustup nightly with rust-src does as well.
    local compiler=/usr/bin/rustc nightly llvm
    nightly=$(rustup run nightly rustc --print sysroot 2>/dev/null || true)
    packages build-essential rsync
    if [ -n "$nightly" ] && [ -d "$nightly/lib/rustlib/src/rust/library" ]; then
        [ -x "$compiler" ] || compiler=$nightly/bin/rustc
    else
        packages rustc-web cargo-web rust-web-src
    fi
    # bpf-linker must link against the LLVM of the compiler that builds the programs.
    llvm=$("$compiler" -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    packages "llvm-$llvm-dev"
    PATH=/usr/lib/llvm-$llvm/bin:$PATH LLVM_PREFIX=/usr/lib/llvm-$llvm \
        tool bpf-linker "$bpf_linker_version" --features "llvm-$llvm"
}

for_demo() {
    packages curl iproute2 iputils-ping ethtool tcpdump iperf3 nftables procps util-linux
    packages libssh-gcrypt-4 libreadline8
    unpack bird2 bird usr/sbin/birdc
    packages openssl
    python_client spiffe
}

# Installs the packages of integration/NAME/requirements.txt. The lab's VMs have only the system's Python.
# Usage: python_client NAME
python_client() {
    local target=$tools/$1 pins
    pins=$(dirname "$0")/../integration/$1/requirements.txt
    packages python3-venv
    ! cmp -s "$pins" "$target/requirements.txt" || return 0
    say "installing the Python packages of integration/$1"
    /usr/bin/python3 -m venv --clear "$target"
    "$target/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: --no-deps --requirement "$pins"
    cp "$pins" "$target/requirements.txt"
}

for_test() {
    for_demo
    packages tshark iptables containernetworking-plugins bpftool wireguard-tools protobuf-compiler libprotobuf-dev python3-venv systemd dbus strace
    packages runc crun busybox-static socat
    for_resolved
    for_haproxy
    for_monitoring
    prebuilt_tool cargo-nextest "$cargo_nextest_version" --features default-no-update
}

# Machines of the lab install it. On this one it would take over /etc/resolv.conf.
for_resolved() {
    local target=$tools/systemd-resolved.deb fetched
    [ ! -e "$target" ] || return 0
    mkdir -p "$tools"
    fetched=$(mktemp -d "$tools/.resolved-XXXXXX")
    [ "$(id -u)" != 0 ] || [ -n "${lists_are_new:-}" ] || apt-get update -qq
    lists_are_new=yes
    (cd "$fetched" && apt-get download -qq -o APT::Sandbox::User=root systemd-resolved)
    mv "$fetched"/systemd-resolved_*.deb "$target"
    rmdir "$fetched"
}

# Prometheus checks rules and dashboards. As an installed package it would begin to watch this machine.
for_monitoring() {
    unpack prometheus prometheus usr/bin/promtool
}

for_go() {
    # Debian's Go is too old for the modules of others and fetches the right one (integration/references/go.sh).
    command -v go >/dev/null || [ -x /usr/local/go/bin/go ] || packages golang-go ca-certificates
}

for_kube() {
    for_demo
    for_go
    packages curl containerd runc containernetworking-plugins iptables
}

for_conformance() {
    packages curl netcat-openbsd bind9-dnsutils hostname socat wget
}

for_image() {
    packages buildah
}

# For an image that another machine runs: a compiler, and Debian's programs and libraries of the image. These are only unpacked,
# with lists of packages of their own, because apt would replace those of this machine.
for_arm64() {
    local target=$tools/arm64 work package options
    packages gcc-aarch64-linux-gnu libc6-dev-arm64-cross
    (cd "$(dirname "$0")/.." && rustup --quiet target add aarch64-unknown-linux-gnu)
    [ ! -d "$target" ] || return 0
    say "unpacking programs for arm64"
    mkdir -p "$tools"
    work=$(mktemp -d "$tools/.arm64-XXXXXX")
    mkdir -p "$work"/{root,lists/partial,cache/archives/partial}
    : >"$work/status"
    options=(-qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User=root
        -o "Dir::State::Lists=$work/lists" -o "Dir::State::status=$work/status" -o "Dir::Cache=$work/cache")
    apt-get "${options[@]}" update
    apt-get "${options[@]}" install --yes --download-only --no-install-recommends iproute2 >/dev/null
    for package in "$work"/cache/archives/*.deb; do
        dpkg-deb -x "$package" "$work/root"
    done
    rm -rf "$target"
    mv -T "$work/root" "$target"
    rm -rf "$work"
}

for_browser() {
    packages chromium chromium-driver fonts-dejavu-core python3
}

for_site() {
    packages python3
    prebuilt_tool mdbook "$mdbook_version" --features search
    prebuilt_tool mdbook-mermaid "$mdbook_mermaid_version"
}

for_websockets() {
    python_client websockets
}

for_moto() {
    python_client clouds
}

# Load, a backend and a reference for `make bench-proxy`.
for_proxies() {
    packages wrk nghttp2-client
    for_haproxy
    unpack nginx nginx usr/sbin/nginx
}

# Also the sidecar of the lab's pods.
for_haproxy() {
    packages liblua5.3-0 libopentracing-c-wrapper0 libpcre2-8-0
    unpack haproxy haproxy usr/sbin/haproxy
}

# Routers for `make test-fabric`, and references for `make bench-fabric`.
for_fabric() {
    packages libc-ares2 libcap2 libjson-c5 libyang2 libglib2.0-0 libnftnl11 libnl-genl-3-200 libsnmp40
    unpack frr frr usr/lib/frr/bgpd
    unpack gobgpd gobgp usr/bin/gobgpd
    unpack keepalived keepalived usr/sbin/keepalived
    unpack tayga tayga usr/sbin/tayga
}

for_kafka() {
    packages kcat default-jdk-headless maven
}

for_lint() {
    local prebuilt
    packages python3 mypy shellcheck
    prebuilt_tool cargo-deny "$cargo_deny_version"
    mkdir -p "$tools/bin"
    if prebuilt=$("$(dirname "$0")/conda.sh" "actionlint=$actionlint_version"); then
        ln -sf "$prebuilt/actionlint" "$tools/bin/actionlint"
    fi
}

for purpose in "$@"; do
    case "$purpose" in
        build | demo | test | go | monitoring | lint | kafka | kube | conformance | image | arm64 | browser | site | websockets | moto | proxies | fabric) "for_$purpose" ;;
        *) say "unknown purpose $purpose: build, demo, test, go, monitoring, lint, kafka, kube, conformance, image, arm64, browser, site, websockets, moto, proxies or fabric"; exit 2 ;;
    esac
done
