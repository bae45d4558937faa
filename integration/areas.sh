#!/usr/bin/env bash
# Keeps track of which areas of tests have passed with today's sources. areas.passed has each area's hash at its last pass.
# Usage: areas.sh stale             prints the areas whose inputs have changed since
#        areas.sh run AREA COMMAND  runs the area's tests, and records a pass
set -euo pipefail
cd "$(dirname "$0")/.."
passed=integration/areas.passed

# Every file is an input of every area, unless it is named here: an unknown path makes all areas stale, not none.
never=({README,ARCHITECTURE,CHANGELOG,CONTRIBUTING,SECURITY}.md docs .github .ci LICENSE fuzz "$passed" integration/{links,wording}.py)
declare -A unrelated=(
    [egress]="clustermesh-server/kubernetes deploy/kubernetes"
    [encryption]="clustermesh-server/kubernetes deploy/kubernetes vm-agent"
    [fabric]="clustermesh-server/kubernetes deploy/kubernetes encryption"
    [kafka]="clustermesh-server/kubernetes deploy/kubernetes egress-gw encryption vm-agent"
    [kube]=""
    [machines]="clustermesh-server/kubernetes deploy/kubernetes"
    [matrix]="clustermesh-server/kubernetes deploy/kubernetes"
    [network]="clustermesh-server/kubernetes deploy/kubernetes vm-agent"
    [package]=""
    [policy]="clustermesh-server/kubernetes deploy/kubernetes encryption vm-agent"
    [store]="clustermesh-server/kubernetes deploy egress-gw encryption vm-agent"
    [upgrade]="clustermesh-server/kubernetes deploy/kubernetes"
)

hash_of() {
    local left_out other files
    read -ra left_out <<<"${unrelated[$1]}"
    left_out+=("${never[@]}")
    for other in "${!unrelated[@]}"; do
        [ "$other" = "$1" ] || left_out+=("integration/tests/scenarios/$other" "integration/tests/scenarios/$other.rs")
    done
    files=$(git ls-files --cached --others --exclude-standard -- . "${left_out[@]/#/:!}" | LC_ALL=C sort -u)
    [ "$1" != package ] || files+=$'\n'docs/tutorial.md
    # Git still lists a deleted file until that is staged.
    while read -r file; do [ ! -f "$file" ] || printf '%s\n' "$file"; done <<<"$files" |
        xargs -d '\n' sha256sum | sha256sum | cut -c1-16
}

case ${1:-} in
    stale)
        for area in $(printf '%s\n' "${!unrelated[@]}" | sort); do
            grep -qx "$area $(hash_of "$area")" "$passed" || printf '%s\n' "$area"
        done
        ;;
    run)
        # Before the run: a file that changes meanwhile has not been tested.
        line="$2 $(hash_of "$2")"
        "${@:3}"
        lines=$({ grep -v "^$2 " "$passed" || true; printf '%s\n' "$line"; } | sort)
        printf '%s\n' "$lines" >"$passed"
        ;;
    *)
        sed -n '2,4s/^# //p' "$0" >&2
        exit 2
        ;;
esac
