#!/usr/bin/env bash
# Runs a command beside busy loops, which compete with it for the processors as its own processes do.
# Usage: busy.sh LOOPS COMMAND...
set -euo pipefail
loops=()
trap 'kill "${loops[@]}"' EXIT
for ((number = 0; number < $1; number++)); do
    while :; do :; done &
    loops+=($!)
done
"${@:2}"
