#!/usr/bin/env bash
# Installs what a fresh Debian or Ubuntu with rustup lacks, for the purposes that are named. Does nothing where all is there.
# Usage: setup.sh PURPOSE...    (build, demo, test, go, monitoring, lint, apps, kafka, kube, provisioning, systemd, conformance, image, rpm, roots, release, arm64, kernels, browser, site, websockets, moto, proxies, nebula, fabric)
set -euo pipefail

tested() { sed -n "s/^$1 //p" "$(dirname "$0")/../ebpf/compiler"; }
bpf_linker_version=$(tested bpf-linker)
cargo_deny_version=0.19.0
cargo_nextest_version=0.9.132
mdbook_version=0.5.2
mdbook_mermaid_version=0.17.0
actionlint_version=1.7.12
typescript_version=7.1.2
# Tools that are compiled here. CI and people keep this folder; ~/.cargo/bin gets links to them.
tools=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/tools

say() { printf 'setup: %s\n' "$*" >&2; }

# Ends the script while nothing is installed yet.
give_up() {
    say "$*"
    say "nothing was installed. 'deploy/container.sh make TARGET' runs a target in a container of Debian 12 instead"
    exit 2
}

[ $# -gt 0 ] || { sed -n '2,3s/^# //p' "$0" >&2; exit 2; }
# shellcheck source=/dev/null
system=$(. /etc/os-release && echo "${ID:-linux} ${VERSION_ID:-}") || system="this system"
command -v dpkg-query >/dev/null || give_up "$system has no dpkg, and this script knows only the packages of Debian and Ubuntu"
command -v cargo >/dev/null || give_up "cargo not found: install rustup first (https://rustup.rs)"

# The functions of the purposes run twice. The first pass changes nothing: it lists the packages to install and to download.
planning=yes
to_install=()
to_download=()

# Debian's Go, Python and Node.js are too old, so this script does not install them.
needs() {
    command -v "$1" >/dev/null || give_up "$1 not found: install the version that CONTRIBUTING.md names"
}

needs_python() {
    local wanted
    wanted=$(<"$(dirname "$0")/../.python-version")
    python3 -c "import sys; sys.exit(sys.version_info < (${wanted/./, }))" || give_up "python3 must be Python $wanted or later"
}

read_status() {
    status=$(dpkg-query -W -f '${Status} ${Package};' || true)
}

is_installed() {
    [[ $status = *"ok installed $1;"* ]]
}

update_lists() {
    [ "$(id -u)" != 0 ] || [ -n "${lists_are_new:-}" ] || apt-get update -qq
    lists_are_new=yes
}

# Installs those of the packages that are missing.
packages() {
    local package wanted=()
    for package in "$@"; do
        is_installed "$package" || wanted+=("$package")
    done
    [ -z "$planning" ] || { to_install+=("${wanted[@]}"); return; }
    [ ${#wanted[@]} -gt 0 ] || return 0
    say "installing packages: ${wanted[*]}"
    update_lists
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${wanted[@]}" >/dev/null
    read_status
}

# Unpacks a package below the tools, so that its daemon does not start on this machine.
# Usage: unpack PACKAGE DIRECTORY PROGRAM [FURTHER-PACKAGE...]
unpack() {
    local target=$tools/$2 names=("$1" "${@:4}") unpacked file
    [ ! -x "$target/$3" ] || return 0
    [ -z "$planning" ] || { to_download+=("${names[@]}"); return; }
    say "unpacking $1"
    mkdir -p "$tools"
    unpacked=$(mktemp -d "$tools/.$2-XXXXXX")
    (cd "$unpacked" && apt-get download -qq -o APT::Sandbox::User=root "${names[@]}")
    for file in "$unpacked"/*.deb; do
        dpkg-deb -x "$file" "$unpacked"
        rm "$file"
    done
    chmod 755 "$unpacked"
    rm -rf "$target"
    mv -T "$unpacked" "$target"
}

# Usage: tool NAME VERSION CARGO-OPTION...
tool() {
    local name=$1 version=$2 begun=$SECONDS
    shift 2
    [ -z "$planning" ] || return 0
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
    [ -z "$planning" ] || return 0
    if prebuilt=$("$(dirname "$0")/conda.sh" "$1=$2"); then
        mkdir -p "$HOME/.cargo/bin"
        ln -sf "$prebuilt/$1" "$HOME/.cargo/bin/$1"
    else
        tool "$@"
    fi
}

# The eBPF programs need a compiler with the sources of core, and a bpf-linker that is linked against its LLVM.
for_build() {
    packages build-essential rsync
    # rustc-web would replace these two packages.
    if [[ $system = "debian "1[23] ]] && ! is_installed rustc && ! is_installed rustup; then
        debian_compiler
    else
        rustup_compiler
    fi
}

# Usage: linker RUSTC LLVM-PREFIX
linker() {
    LLVM_PREFIX=$2 tool bpf-linker "$bpf_linker_version" --features "llvm-$(llvm_of "$1")"
}

llvm_of() {
    "$1" -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p'
}

debian_compiler() {
    local llvm
    packages rustc-web cargo-web rust-web-src
    is_installed rustc-web || return 0
    llvm=$(llvm_of /usr/bin/rustc)
    packages "llvm-$llvm-dev"
    linker /usr/bin/rustc "/usr/lib/llvm-$llvm"
}

# Other systems have no package of this LLVM, so bpf-linker uses the toolchain's own library.
rustup_compiler() {
    local version sysroot library
    version=$(tested rustc)
    command -v rustup >/dev/null || give_up "on $system the eBPF compiler comes from rustup, which is missing (https://rustup.rs)"
    [ -z "$planning" ] || return 0
    sysroot=$(rustup run "$version" rustc --print sysroot 2>/dev/null || true)
    if [ -z "$sysroot" ] || [ ! -d "$sysroot/lib/rustlib/src/rust/library" ]; then
        say "installing Rust $version for the eBPF programs"
        rustup --quiet toolchain install "$version" --profile minimal --component rust-src --no-self-update >&2
        sysroot=$(rustup run "$version" rustc --print sysroot)
    fi
    library=$(echo "$sysroot"/lib/libLLVM.so.*)
    mkdir -p "$tools/llvm/lib"
    ln -sf "$library" "$tools/llvm/lib/"
    ln -sf "$library" "$tools/llvm/lib/libLLVM.so"
    linker "$sysroot/bin/rustc" "$tools/llvm"
}

for_lab() {
    packages curl iproute2 iputils-ping ethtool tcpdump iperf3 nftables procps util-linux
}

for_demo() {
    for_lab
    case $system in
        "debian 12") packages libssh-gcrypt-4 libreadline8 ;;
        "ubuntu 24.04") packages libssh-gcrypt-4 libssh-4 libreadline8t64 ;;
        *) packages libssh-4 libreadline8t64 ;;
    esac
    unpack bird2 bird usr/sbin/birdc
    packages openssl
    # The lab's VMs and pods have only Debian's Python.
    packages python3-venv
    python_environment spiffe /usr/bin/python3
}

# Installs the packages of integration/NAME/requirements.txt, by default for the Python of .python-version.
# Usage: python_environment NAME [PYTHON]
python_environment() {
    local target=$tools/$1 python=${2:-python3} pins wanted
    pins=$(dirname "$0")/../integration/$1/requirements.txt
    [ $# = 2 ] || needs_python
    [ -z "$planning" ] || return 0
    wanted=$(echo "# $("$python" --version)" && cat "$pins")
    ! cmp -s - "$target/requirements.txt" <<<"$wanted" || return 0
    say "installing the Python packages of integration/$1"
    "$python" -m venv --clear "$target"
    "$target/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: --no-deps --requirement "$pins"
    printf '%s\n' "$wanted" >"$target/requirements.txt"
}

for_test() {
    for_demo
    packages tshark iptables containernetworking-plugins bpftool wireguard-tools protobuf-compiler libprotobuf-dev python3-venv strace
    packages runc crun busybox-static socat
    for_systemd
    for_haproxy
    for_monitoring
    prebuilt_tool cargo-nextest "$cargo_nextest_version" --features default-no-update
}

# Machines of the lab install systemd-resolved. On this one it would take over /etc/resolv.conf.
for_systemd() {
    local target=$tools/systemd-resolved.deb fetched
    packages systemd dbus python3
    [ ! -e "$target" ] || return 0
    [ -z "$planning" ] || { to_download+=(systemd-resolved); return; }
    mkdir -p "$tools"
    fetched=$(mktemp -d "$tools/.resolved-XXXXXX")
    (cd "$fetched" && apt-get download -qq -o APT::Sandbox::User=root systemd-resolved)
    mv "$fetched"/systemd-resolved_*.deb "$target"
    rmdir "$fetched"
}

# Prometheus checks rules and dashboards. As an installed package it would begin to watch this machine.
for_monitoring() {
    case $system in
        "debian 12") unpack prometheus prometheus usr/bin/promtool ;;
        *) unpack prometheus prometheus usr/bin/promtool promtool ;;
    esac
}

for_go() {
    needs go
}

for_kube() {
    for_demo
    for_go
    packages busybox-static curl containerd runc containernetworking-plugins iptables
}

for_conformance() {
    packages curl netcat-openbsd bind9-dnsutils hostname socat wget
}

for_image() {
    needs_python
    packages ca-certificates iproute2
}

for_rpm() {
    packages rpm openssh-client
}

# Root file systems in which the lab installs our packages. They come from this machine's mirror.
for_roots() {
    local release target mirror unit
    packages mmdebstrap debian-archive-keyring
    [ -z "$planning" ] || return 0
    for release in 12:bookworm 13:trixie; do
        target=$tools/debian-${release%:*}
        [ ! -d "$target" ] || continue
        say "creating a root file system of Debian ${release%:*}"
        update_lists
        # shellcheck disable=SC2016
        mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
        [ -n "$mirror" ] || { say "apt has no source of Debian's packages; use deploy/container.sh"; exit 2; }
        mkdir -p "$tools"
        rm -rf --one-file-system "$target.new"
        mmdebstrap --quiet --variant=apt --include=dbus,iproute2,rpm,systemd --aptopt='APT::Sandbox::User "root"' \
            --dpkgopt=force-unsafe-io "${release#*:}" "$target.new" "deb $mirror ${release#*:} main"
        rm -f "$target.new"/etc/{apt/sources.list,hostname,resolv.conf}
        # The lab's machines share this machine's kernel.
        for unit in binfmt modules-load pstore sysctl; do
            ln -s /dev/null "$target.new/etc/systemd/system/systemd-$unit.service"
        done
        mv -T "$target.new" "$target"
    done
}

# Debian may have replaced the tested eBPF compiler.
for_release() {
    for_build
    for_image
    for_rpm
    [[ $(/usr/bin/rustc --version 2>/dev/null) = "rustc $(tested rustc) "* ]] || rustup_compiler
}

# For an image that another machine runs: a compiler, and Debian's programs and libraries of the image. These are only unpacked,
# with lists of packages of their own, because apt would replace those of this machine.
for_arm64() {
    local target=$tools/arm64 work package options
    packages gcc-aarch64-linux-gnu libc6-dev-arm64-cross
    [ "$system" != "debian 13" ] || packages binutils-gold-aarch64-linux-gnu
    [ -z "$planning" ] || return 0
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

for_kernels() {
    packages qemu-system-x86 busybox-static cpio kmod xz-utils debian-archive-keyring
}

for_browser() {
    needs_python
    packages chromium chromium-driver fonts-dejavu-core
}

for_site() {
    needs_python
    prebuilt_tool mdbook "$mdbook_version" --features search
    prebuilt_tool mdbook-mermaid "$mdbook_mermaid_version"
}

for_websockets() {
    python_environment websockets
}

for_moto() {
    python_environment clouds
}

# Load, a backend and a reference for `make bench-proxy`.
for_proxies() {
    packages wrk nghttp2-client
    for_haproxy
    unpack nginx nginx usr/sbin/nginx
}

# The reference for paths and idle VMs in `make bench-encryption` and `make bench-vm`.
for_nebula() {
    unpack nebula nebula usr/bin/nebula
}

# Also the sidecar of the lab's pods.
for_haproxy() {
    case $system in
        "debian 12") packages liblua5.3-0 libopentracing-c-wrapper0 libpcre2-8-0 ;;
        *) packages libjemalloc2 liblua5.4-0 libopentracing-c-wrapper0t64 libpcre2-8-0 ;;
    esac
    unpack haproxy haproxy usr/sbin/haproxy
}

# Routers for `make test-fabric`, and references for `make bench-fabric`.
for_fabric() {
    packages libcap2 libjson-c5 libnftnl11 libnl-genl-3-200
    case $system in
        "debian 12") packages libc-ares2 libyang2 libglib2.0-0 libsnmp40 ;;
        *) packages libcares2 libyang3 libglib2.0-0t64 libsnmp40t64 liblua5.3-0 libprotobuf-c1 libunwind8 ;;
    esac
    unpack frr frr usr/lib/frr/bgpd
    unpack gobgpd gobgp usr/bin/gobgpd
    unpack keepalived keepalived usr/sbin/keepalived
    unpack tayga tayga usr/sbin/tayga
}

# Servers and client libraries for `make test-apps`.
for_apps() {
    local postgres
    packages python3-grpcio python3-psycopg-pool python3-redis libatomic1 libjemalloc2 liblzf1 libpcre2-8-0 libxml2 tzdata
    case $system in
        "debian 12") postgres=15 && packages libevent-2.1-7 libicu72 ;;
        "debian 13") postgres=17 && packages libevent-2.1-7t64 libicu76 ;;
        *) postgres=16 && packages libevent-2.1-7t64 libicu74 ;;
    esac
    unpack pgbouncer apps usr/sbin/pgbouncer "postgresql-$postgres" "postgresql-client-$postgres" redis-server redis-tools nats-server nginx
}

# For the examples of the guide to groups. cloud-init is only unpacked: installed, it would configure this machine at its next boot.
for_provisioning() {
    packages ansible-core python3-{configobj,jinja2,jsonpatch,jsonschema,netifaces,oauthlib,requests,serial,yaml}
    unpack cloud-init cloud-init usr/bin/cloud-init
}

for_kafka() {
    packages kcat default-jdk-headless maven
}

for_lint() {
    local prebuilt
    for_go
    needs npm
    packages shellcheck
    python_environment lint
    [ -z "$planning" ] || return 0
    if [ "$("$tools/typescript/node_modules/.bin/tsc" --version 2>/dev/null)" != "Version $typescript_version" ]; then
        say "installing TypeScript $typescript_version"
        npm install --loglevel=error --no-audit --no-fund --ignore-scripts --prefix "$tools/typescript" "typescript@$typescript_version" >&2
    fi
    prebuilt_tool cargo-deny "$cargo_deny_version"
    mkdir -p "$tools/bin"
    if prebuilt=$("$(dirname "$0")/conda.sh" "actionlint=$actionlint_version"); then
        ln -sf "$prebuilt/actionlint" "$tools/bin/actionlint"
    fi
}

read_status
for purpose in "$@"; do
    declare -F "for_$purpose" >/dev/null || { say "unknown purpose $purpose: $(compgen -A function for_ | sed 's/^for_//' | xargs)"; exit 2; }
    "for_$purpose"
done
if [ $((${#to_install[@]} + ${#to_download[@]})) -gt 0 ]; then
    [ ${#to_install[@]} = 0 ] || [ "$(id -u)" = 0 ] || give_up "these packages are missing, and only root can install them: ${to_install[*]}"
    update_lists
    problem=$(apt-get install --simulate -qq --no-install-recommends "${to_install[@]}" 2>&1 >/dev/null) ||
        give_up "apt cannot install the packages on $system: $problem"
    [ ${#to_download[@]} = 0 ] || problem=$(apt-get download --print-uris "${to_download[@]}" 2>&1 >/dev/null) ||
        give_up "apt cannot download the packages on $system: $problem"
fi

planning=
packages "${to_install[@]}"
for purpose in "$@"; do
    "for_$purpose"
done
