#!/usr/bin/env bash
# Runs clippy, and fails on any warning. With `-D warnings` it would stop at the first crate, and share no result with an editor's runs.
# Usage: clippy.sh CARGO-OPTION...
set -euo pipefail
cargo clippy --keep-going "$@"
# The second run only replays the stored diagnostics.
messages=$(cargo clippy --quiet --message-format json "$@")
! grep -q '"reason":"compiler-message"' <<<"$messages" || { echo "clippy: fix the warnings above" >&2 && exit 1; }
