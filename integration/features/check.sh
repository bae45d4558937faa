#!/usr/bin/env bash
# Checks the cargo features of the builds that must share their compiled crates, and that releases have no test features.
# Also checks the dependencies that some crates must not have.
# Usage: check.sh WORKSPACE RELEASE BENCHMARKS    each is one argument with cargo's selection of packages
set -euo pipefail
cd "$(dirname "$0")/../.."

# Prints `PACKAGE VERSION [(PATH)] FEATURE` for each enabled feature.
# Usage: features EDGES SELECTION
features() {
    local selection
    read -ra selection <<<"$2"
    cargo tree --quiet --edges "$1" --prefix none --format '{p}|{f}|' "${selection[@]}" |
        awk -F '|' 'NF { count = split($2, names, ","); for (i = 1; i <= count; i++) print $1, names[i] }' | sort -u
}

status=0
# Usage: refuse LINES MESSAGE
refuse() {
    [ -z "$1" ] || { printf '%s:\n%s\n' "$2" "$1" >&2 && status=1; }
}

workspace=$(features normal,build,dev "$1")
unified=$(features normal,build "--locked -p clustermesh-features")
release=$(features normal,build "$2")
benchmarks=$(features normal,build "$3")

refuse "$(comm -23 <(echo "$workspace") <(echo "$unified"))" \
    "'make check' would compile these crates again; enable the features in integration/features/Cargo.toml"
# A new feature of ours counts as one for tests until it is named here.
refuse "$(awk '/^clustermesh-/ && $NF != "grpc" || $NF ~ /^test/' <<<"$release")" \
    "release programs have test features; enable them only in dev-dependencies"
refuse "$(comm -13 <(echo "$release") <(echo "$benchmarks"))" \
    "benchmarks would measure other programs than the released ones, because they enable these features"

# Usage: independent PACKAGE PATTERN REASON
independent() {
    local linked
    linked=$(cargo tree --quiet --locked --edges normal --prefix none -p "$1" | cut -d ' ' -f 1 | sort -u)
    refuse "$(grep -xE "$2" <<<"$linked" || true)" "$1 must not depend on these crates, because $3"
}

for crate in core decisions node-core cni-core kubernetes-core; do
    independent "clustermesh-$crate" 'tokio|kube-client' "it is pure"
done
for crate in server kubernetes cni; do
    independent "clustermesh-$crate" clustermesh-node-core "each edit of the agent's model would rebuild it"
done
for crate in core node-core kubernetes-core proxy; do
    independent "clustermesh-$crate" clustermesh-rpc "each edit of our own protobuf would rebuild it"
done
independent clustermesh-node 'clustermesh-(core|decisions|durable|history|https|raft|server)' "each edit of the server would rebuild it"
independent clustermesh-cli clustermesh-kubernetes "each edit of the controller would rebuild it"
independent clustermesh-integration 'clustermesh-(conditions|decisions|node-core)' "each edit there would rebuild the lab and all scenarios"
exit "$status"
