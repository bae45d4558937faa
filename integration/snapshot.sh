#!/usr/bin/env bash
# Runs tests on a snapshot of the sources and programs, so that other builds can go on meanwhile.
# Usage: snapshot.sh 'CARGO-COMMAND' NEXTEST-ARGUMENT...   the first is a `cargo nextest list`, which builds the tests
#
# The snapshot is made of hard links: rsync and cargo replace a file, and never write into it. A mount namespace puts it at the
# original paths, which the tests have compiled in.
set -euo pipefail
cd "$(dirname "$0")/.."
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$HOME/.cache/clustermesh/target}")
SNAPSHOT=$(mktemp -d "$CARGO_TARGET_DIR/snapshot-XXXXXX")
export CARGO_TARGET_DIR SNAPSHOT
trap 'rm -rf "$SNAPSHOT"' EXIT

take() {
    $1 --list-type binaries-only --message-format json >"$SNAPSHOT/binaries.json"
    cargo metadata --locked --no-deps --format-version 1 >"$SNAPSHOT/cargo.json"
    cd "$CARGO_TARGET_DIR"
    shopt -s nullglob
    grep -oP '"binary-path":"[^"]*/\Kdebug/build/[^"]*' "$SNAPSHOT/binaries.json" |
        xargs cp --archive --link --parents --target-directory "$SNAPSHOT" sources debug/{clustermesh,layout-next}*
}

run() {
    for part in sources debug; do mount --bind "$SNAPSHOT/$part" "$CARGO_TARGET_DIR/$part"; done
    cd "$CARGO_TARGET_DIR/sources"
    exec cargo nextest run --binaries-metadata "$SNAPSHOT/binaries.json" --cargo-metadata "$SNAPSHOT/cargo.json" "$@"
}

export -f take run
deploy/synced.sh bash -euo pipefail -c 'take "$@"' take "$1"
unshare --mount --propagation slave bash -euo pipefail -c 'run "$@"' run "${@:2}"
