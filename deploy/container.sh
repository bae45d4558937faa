#!/usr/bin/env bash
# Runs a command on this checkout in a container of Debian 12, for systems whose packages setup.sh does not know.
# The container is privileged, because labs create namespaces and load eBPF programs. The volume clustermesh-build keeps the builds.
# Usage: container.sh COMMAND...    such as: container.sh make demo
set -euo pipefail
[ $# -gt 0 ] || { sed -n '2,4s/^# //p' "$0" >&2; exit 2; }
engine=$(type -P docker || type -P podman) || { echo "container: neither docker nor podman is installed" >&2; exit 2; }
options=(--rm --interactive --privileged --init --cgroupns=host --workdir /clustermesh)
[ ! -t 0 ] || options+=(--tty)

# Debian's own Python, Go and Node.js are too old.
"$engine" build --quiet --tag clustermesh-build - >/dev/null <<END
FROM python:$(<"$(dirname "$0")/../.python-version")-slim-bookworm
COPY --from=golang:1.27-bookworm /usr/local/go /usr/local/go
COPY --from=node:26-bookworm-slim /usr/local /usr/local
ENV PATH=/usr/local/go/bin:\$PATH
END

# shellcheck disable=SC2016
exec "$engine" run "${options[@]}" --volume "$(cd "$(dirname "$0")/.." && pwd):/clustermesh" --volume clustermesh-build:/root \
    clustermesh-build bash -e -o pipefail -c '
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends ca-certificates curl git libatomic1 make >/dev/null
        export PATH=$HOME/.cargo/bin:$PATH
        command -v rustup >/dev/null || curl --proto =https --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --default-toolchain none
        git config --global safe.directory /clustermesh
        exec "$@"' container "$@"
