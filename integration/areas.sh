#!/usr/bin/env bash
# Keeps track of which areas of tests have passed with today's sources. areas.passed has each area's hash at its last pass.
# Usage: areas.sh stale             prints the areas whose inputs have changed since
#        areas.sh run AREA COMMAND  runs the area's tests, and records a pass
#        areas.sh turn [DATE]       prints the area whose turn it is today, of those that have ever passed
set -euo pipefail
cd "$(dirname "$0")/.."
passed=integration/areas.passed
areas=(apps diagnosis egress encryption fabric kafka kube machines matrix network package policy store upgrade)
scenarios=integration/tests/scenarios

# Every file is an input of every area, unless it is named here: an unknown path makes all areas stale, not none.
never=({README,ARCHITECTURE,CHANGELOG,CONTRIBUTING,SECURITY}.md docs .github .ci LICENSE fuzz "$passed" integration/{links,wording}.py)
# These are inputs only of the areas whose scenarios match the pattern, and of the two that run whole demos.
declare -A optional=(
    [clustermesh-server/kubernetes]='clustermesh.kubernetes|kube::'
    [deploy/kubernetes]='deploy/kubernetes|kube::'
    [encryption]='[Ee]ncrypt|ENCRYPT|wireguard'
    [vm-agent]='Machine|clustermesh-vm'
)

# Runs `git grep` on the scenarios of the areas in `used`.
in_scenarios() {
    local paths=("${used[@]/#/$scenarios/}")
    git grep --untracked -E "$@" -- "${paths[@]}" "${paths[@]/%/.rs}"
}

hash_of() {
    local used=("$1") left_out=("${never[@]}") before=0 imports other path files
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
    for path in "${!optional[@]}"; do
        [[ $1 = kube || $1 = package ]] || in_scenarios -q "${optional[$path]}" || left_out+=("$path")
    done
    files=$({
        git ls-files --cached --others --exclude-standard -- . "${left_out[@]/#/:!}"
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
        # Before the run: a file that changes meanwhile has not been tested.
        line="$2 $(hash_of "$2")"
        "${@:3}"
        lines=$({ grep -v "^$2 " "$passed" || true; printf '%s\n' "$line"; } | sort)
        printf '%s\n' "$lines" >"$passed"
        ;;
    turn)
        mapfile -t lines <"$passed"
        # By the date, so that another commit cannot dodge a failure.
        day=$(($(date --utc --date "${2:-now}" +%s) / 86400))
        [ ${#lines[@]} = 0 ] || printf '%s\n' "${lines[day % ${#lines[@]}]% *}"
        ;;
    *)
        sed -n '2,5s/^# //p' "$0" >&2
        exit 2
        ;;
esac
