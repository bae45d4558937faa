#!/usr/bin/env bash
# Keeps track of which areas of tests have passed with today's sources. areas.passed has each area's hash at its last pass.
# Usage: areas.sh stale             prints the areas whose inputs have changed since
#        areas.sh run AREA COMMAND  runs the area's tests, and records a pass
#        areas.sh turn [DATE]       prints the area whose turn it is today, of those that have ever passed
# Within `run`, these two skip what has passed in an unfinished run with the same inputs:
#        areas.sh tests COMMAND     runs a `nextest run`
#        areas.sh step COMMAND      runs any other command
set -euo pipefail
cd "$(dirname "$0")/.."
passed=integration/areas.passed
areas=(apps diagnosis egress encryption fabric kafka kube machines matrix network package policy store upgrade)
scenarios=integration/tests/scenarios
progress=${AREA_PROGRESS:-/dev/null}

# Prints those of the files on its input that areas.table lets concern an area.
concerning() {
    awk -v area="$1" '
        NR == FNR { if (NF && !/^#/) entries[$1] = " " $0 " "; next }
        {
            path = $0
            sub(/\.rs$/, "", path)
            while (!(path in entries) && sub(/\/[^\/]*$/, "", path)) {}
            if (!(path in entries) || index(substr(entries[path], length(path) + 2), " " area " ")) print
        }' integration/areas.table -
}

# Runs `git grep` on the scenarios of the areas in `used`.
in_scenarios() {
    local paths=("${used[@]/#/$scenarios/}")
    git grep --untracked -E "$@" -- "${paths[@]}" "${paths[@]/%/.rs}"
}

hash_of() {
    local used=("$1") left_out=() before=0 imports other files
    # Scenarios import from those of other areas, and these may import from a third.
    while [ "$before" != ${#used[@]} ]; do
        before=${#used[@]}
        imports=$(in_scenarios -h 'crate::' || true)
        for other in "${areas[@]}"; do
            [[ " ${used[*]} " = *" $other "* || ! $imports =~ (crate::|\{|,\ )$other:: ]] || used+=("$other")
        done
    done
    for other in "${areas[@]}"; do
        [[ " ${used[*]} " = *" $other "* ]] || left_out+=("$scenarios/$other" "$scenarios/$other.rs")
    done
    files=$({
        git ls-files --cached --others --exclude-standard -- . "${left_out[@]/#/:!}" | concerning "$1"
        # Some scenarios run the examples of a page.
        { in_scenarios -oh 'docs/[a-z0-9/-]+\.md"' || true; } | tr -d '"'
    } | LC_ALL=C sort -u)
    # Git still lists a deleted file until that is staged.
    while read -r file; do [ ! -f "$file" ] || printf '%s\n' "$file"; done <<<"$files" |
        xargs -d '\n' sha256sum | sha256sum | cut -c1-16
}

case ${1:-} in
    stale)
        for area in "${areas[@]}"; do
            grep -qx "$area $(hash_of "$area")" "$passed" || printf '%s\n' "$area"
        done
        ;;
    run)
        [[ $# -ge 3 && " ${areas[*]} " = *" $2 "* ]] || { echo "name one of these areas, and a command: ${areas[*]}" >&2 && exit 2; }
        # Before the run: a file that changes meanwhile has not been tested.
        line="$2 $(hash_of "$2")"
        export AREA_PROGRESS=$PWD/bench-results/tests/${line/ /-}.passed
        mkdir -p "${AREA_PROGRESS%/*}"
        [ ! -s "$AREA_PROGRESS" ] || echo "resuming $2: the $(wc -l <"$AREA_PROGRESS") tests and steps in $AREA_PROGRESS have passed" >&2
        touch "$AREA_PROGRESS"
        "${@:3}"
        rm "$AREA_PROGRESS"
        lines=$({ grep -v "^$2 " "$passed" || true; printf '%s\n' "$line"; } | sort)
        printf '%s\n' "$lines" >"$passed"
        ;;
    tests)
        skipped=$(sed -n 's/^test \(.*\) \(.*\)/| binary_id(=\1) \& test(=\2)/p' "$progress" | paste -sd ' ')
        "${@:2}" --color never ${skipped:+--no-tests pass -E "not (none() $skipped)"} 2>&1 | while IFS= read -r said; do
            printf '%s\n' "$said"
            [[ ! $said =~ ^\ *PASS\ .*\ ([^ ]+\ [^ ]+)$ ]] || echo "test ${BASH_REMATCH[1]}" >>"$progress"
        done
        ;;
    step)
        grep -qxF "step ${*:2}" "$progress" && exit
        "${@:2}"
        echo "step ${*:2}" >>"$progress"
        ;;
    turn)
        mapfile -t lines <"$passed"
        # By the date, so that another commit cannot dodge a failure.
        day=$(($(date --utc --date "${2:-now}" +%s) / 86400))
        [ ${#lines[@]} = 0 ] || printf '%s\n' "${lines[day % ${#lines[@]}]% *}"
        ;;
    *)
        sed -n '2,8s/^# //p' "$0" >&2
        exit 2
        ;;
esac
