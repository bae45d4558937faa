#!/usr/bin/env bash
# Runs commands that measure promised times (src/promise.rs) again and again, then prints the median and the worst of each.
# Fails if one trial has. Nothing else may run on the machine.
# Usage: promises.sh TRIALS COMMAND...    each command is one argument, for the shell
set -euo pipefail
CLUSTERMESH_PROMISES=$(mktemp)
export CLUSTERMESH_PROMISES
trap 'rm -f "$CLUSTERMESH_PROMISES"' EXIT

failed=0
for ((trial = 1; trial <= $1; trial++)); do
    printf '== trial %d of %d\n' "$trial" "$1" >&2
    for command in "${@:2}"; do
        bash -c "$command" || failed=$((failed + 1))
    done
done

printf '\n%7s %9s %9s %9s  %s\n' samples 'median ms' 'worst ms' 'limit ms' 'what (where)'
sort -t $'\t' -k1,2 -k3,3n "$CLUSTERMESH_PROMISES" | awk -F '\t' '
    function show() { if (count) printf "%7d %9d %9d %9d  %s\n", count, ms[int((count + 1) / 2)], ms[count], limit, name }
    { this = $2 " (" $1 ")" }
    this != name { show(); name = this; count = 0 }
    { ms[++count] = $3; limit = $4 }
    END { show() }'
[ "$failed" = 0 ] || { printf 'promises: %d runs failed\n' "$failed" >&2; exit 1; }
