#!/usr/bin/env bash
# Runs a command in a copy of this checkout, at a fixed path below the target directory.
# Usage: synced.sh COMMAND...
#
# Cargo judges sources by their paths and file times, so a fresh clone or a rebase would compile all our crates again.
# A file of the copy is written only when its content differs.
set -euo pipefail
checkout=$(cd "$(dirname "$0")/.." && pwd -P)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$HOME/.cache/clustermesh/target}")
export CARGO_TARGET_DIR
copy=$CARGO_TARGET_DIR/sources
# A test may call make or this script again.
[ "$checkout" != "$copy" ] || { cd "$copy" && exec "$@"; }

mkdir -p "$copy" "$checkout/bench-results"
exec 9>>"$copy.lock"
flock --nonblock 9 || { echo "waiting for another build or test run in $CARGO_TARGET_DIR" >&2 && flock 9; }

sync=(rsync --recursive --links --perms --checksum --exclude=/.git "--exclude-from=$checkout/.gitignore"
    "--exclude=${CARGO_TARGET_DIR#"$checkout"}")
"${sync[@]}" --delete "$checkout/" "$copy/"
ln -sfn "$checkout/.git" "$copy/.git"
ln -sfn "$checkout/bench-results" "$copy/bench-results"
touch "$copy.lock"

cd "$copy"
status=0
# A daemon that the command leaves behind must not keep the lock.
"$@" 9>&- || status=$?
# With UPDATE, tests rewrite their recordings and the generated pages.
[ -z "${UPDATE:-}" ] || find . -type f -newer "$copy.lock" -print0 | "${sync[@]}" --from0 --files-from=- . "$checkout/"
exit "$status"
