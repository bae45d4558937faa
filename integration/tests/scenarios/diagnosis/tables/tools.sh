# shellcheck shell=bash
# Functions for the scripts of the tables. They act for the row $ROW, in the cluster and on the host of the step.
set -euo pipefail
PKI=$LAB/pki/$CLUSTER
export PATH=$PATH:$PROGRAMS CLUSTERMESH_CA=$LAB/pki/ca.crt CLUSTERMESH_CERT=$PKI/admin.crt CLUSTERMESH_KEY=$PKI/admin.key

manifest() {
    cat <<END
---
apiVersion: clustermesh.io/v1
kind: Service
metadata: {namespace: shop, name: $ROW, annotations: {service.cilium.io/global: "true"}}
spec: {selector: {app: $ROW}, ports: [{name: http, port: 80, targetPort: 8080}]}
END
}

# service [SED SCRIPT]: applies the row's Service.
service() { manifest | sed "${1:-}" | clustermesh apply -f -; }

# policy APP DIRECTION RULES
policy() {
    clustermesh apply -f - <<END
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: $ROW}
spec: {podSelector: {matchLabels: {app: $1}}, policyTypes: [${2^}], $2: [$3]}
END
}

# l7_policy APP DIRECTION RULES: L7 rules for port 8080.
l7_policy() {
    clustermesh apply -f - <<END
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {namespace: shop, name: $ROW}
spec:
  endpointSelector: {matchLabels: {app: $1}}
  $2: [{toPorts: [{ports: [{port: "8080", protocol: TCP}], rules: {$3}}, {ports: [{port: "53"}]}]}]
END
}

# mtls POD MODE [NODE]
mtls() {
    clustermesh apply -f - <<END
apiVersion: clustermesh.io/v1
kind: Workload
metadata: {namespace: shop, name: $1, labels: {app: $1, clustermesh.io/mtls: $2}}
spec: {node: ${3:-n1}, serviceAccount: $1}
END
}

# delete KIND: deletes the row's object.
delete() { clustermesh delete "$1" "shop/$ROW"; }

# drop HOOK MATCH...: a firewall's rule. On a router, the hook `switch` sees the packets within the cluster.
drop() {
    local family=inet
    [ "$1" != switch ] || family=bridge
    nft "table $family row-$ROW { chain on-$1 { type filter hook ${1/switch/forward} priority -10; ${*:2} drop; }; }"
}

reopen() { nft list tables | sed -n "/ row-$ROW\$/s/^/delete /p" | nft -f -; }

# calls [COUNT]: repeats the row's call, by default until SIGTERM. It prints counts as the traffic tool does.
calls() {
    local ok=0 failed=0 left=${1:--1}
    trap left=0 TERM
    while ((left--)); do
        if (eval "$CALL") >&2; then ((++ok)); else ((++failed)); fi
        [ $# = 1 ] || sleep 0.5
    done
    printf '\n{"ok": %d, "failed": %d}\n' "$ok" "$failed"
}

# keep_connection: exchanges lines over one connection in the background, until that ends. kept_answers waits for the next echo.
keep_connection() {
    for _ in {1..120}; do
        if exec 3<>"/dev/tcp/$ROW.shop.svc.clusterset.local/80"; then break; else sleep 0.5; fi
    done

    while read -rt 300 <&3 && touch "$LAB/$ROW.echo" && sleep 0.2 && echo >&3; do :; done &>/dev/null &
}
kept_answers() { touch "$LAB/$ROW.$$" && sleep 1.5 && [ "$LAB/$ROW.echo" -nt "$LAB/$ROW.$$" ]; }

# ask tcp|udp PORT [HOST]: sends a word over a new socket, and waits for its echo.
ask() { timeout 2 bash -c "exec 3<>/dev/$1/${3:-${TO%:*}}/$2 && echo ping >&3 && exec grep -q ping <&3"; }

# The client runs note_address, so that the backend can run drop_client [MATCH...]. Probes still pass.
note_address() { hostname -I >"$LAB/$ROW.address"; }
drop_client() {
    read -r v4 v6 <"$LAB/$ROW.address"
    drop input ip saddr "$v4" "$@"
    drop input ip6 saddr "$v6" "$@"
}

# edit FILE SED-SCRIPT, and restore FILE
edit() { cp "$1" "$1.$ROW" && sed -i "$2" "$1"; }
restore() { cp "$1.$ROW" "$1"; }

# reissue DAYS-AGO ROLE NAME [FLAGS]: replaces a certificate with one for a year. The table needs some host in `clocks`.
reissue() {
    local libraries=("$LAB"/*-clock.so)
    python3 -c "import struct, sys; sys.stdout.buffer.write(struct.pack('qq', int(-$1 * 86400), 0))" >"$LAB/past"
    LD_PRELOAD=${libraries[0]} CLOCK_STEP_FILE=$LAB/past \
        clustermesh dev-ca issue "${@:2}" --cluster "$CLUSTER" --dir "$LAB/pki" --out "$PKI" --force
}

# Starts a VM's agent, as a boot without systemd does.
start_agent() {
    setsid clustermesh-vm run </dev/null >>/var/log/clustermesh-vm.log 2>&1 &
    echo $! >/run/clustermesh-vm.pid
}

# until_ready COUNT: waits until the row's Service uses so many backends.
until_ready() {
    until [ "$(clustermesh service status "shop/$ROW" -o json | grep -c '"used": true')" = "$1" ]; do sleep 0.5; done
}
