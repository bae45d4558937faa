#!/usr/bin/env bash
# Makes a node of a lab cluster out of the process that runs it: what Kubernetes, containerd and DaemonSets find there
# is this node's own, at the usual paths. It goes with the process, whatever ends it.
# Usage: node.sh begin LAB/NODE NAME ADDRESS FOLDER PROGRAMS IMAGE...
# LAB/NODE is the cgroup that the node becomes the root of.
# FOLDER holds containerd.toml, kubelet.yaml and kubeconfig, and keeps what a machine keeps on its disk.
set -euo pipefail

stage=$1
group_path=$2
name=$3
address=$4
folder=$5
programs=$6
images=("${@:7}")

say() { printf 'node: %s\n' "$*" >&2; }

# Joins cgroups of its own in every hierarchy: LAB/NODE, as the lab has named them.
join_cgroups() {
    local id controllers controller hierarchy group joined
    # Read at once: what the file says changes with each group that is joined.
    joined=$(</proc/self/cgroup)
    while IFS=: read -r id controllers _; do
        hierarchy=/sys/fs/cgroup/${controllers#name=}
        [ "$id" != 0 ] || hierarchy=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)
        for group in "$(dirname "$group_path")" "$(basename "$group_path")"; do
            mkdir -p "$hierarchy/$group"
            if [ -f "$hierarchy/cpuset.cpus" ] && [ "$id" != 0 ]; then
                # A cpuset of version 1 without processors and memory takes no process.
                cat "$hierarchy/cpuset.cpus" >"$hierarchy/$group/cpuset.cpus"
                cat "$hierarchy/cpuset.mems" >"$hierarchy/$group/cpuset.mems"
            elif [[ $joined != *$'\n'* ]]; then
                # Version 2 alone: groups have the controllers that are passed on. Kubelet names those that it misses.
                for controller in $(<"$hierarchy/cgroup.controllers"); do
                    { echo "+$controller" >"$hierarchy/cgroup.subtree_control"; } 2>/dev/null || true
                done
            fi
            hierarchy=$hierarchy/$group
        done
        echo $$ >"$hierarchy/cgroup.procs"
    done <<<"$joined"
}

mount_kernel() {
    local id controllers hierarchy
    mount -t proc proc /proc
    umount -R -l /sys
    mount -t sysfs sysfs /sys
    mount -t bpf bpf /sys/fs/bpf
    if [ "$(wc -l </proc/self/cgroup)" = 1 ] || [ "${CGROUP_V2:-}" = 1 ]; then
        mount -t cgroup2 cgroup2 /sys/fs/cgroup
        # A group with processes of its own passes no controllers on.
        mkdir /sys/fs/cgroup/machine
        echo $$ >/sys/fs/cgroup/machine/cgroup.procs
    else
        mount -t tmpfs tmpfs /sys/fs/cgroup
        while IFS=: read -r id controllers _; do
            hierarchy=/sys/fs/cgroup/${controllers#name=}
            [ "$id" != 0 ] || hierarchy=/sys/fs/cgroup/unified
            mkdir "$hierarchy"
            if [ "$id" = 0 ]; then
                mount -t cgroup2 cgroup2 "$hierarchy"
            else
                mount -t cgroup -o "$controllers" cgroup "$hierarchy"
            fi
        done </proc/self/cgroup
        # As systemd's system.slice. Otherwise each thread of kubelet, containerd and runc weighs as much as a processor's worth of pods.
        # Kubelet wants the same group in both hierarchies.
        for hierarchy in /sys/fs/cgroup/{cpu,cpu\,cpuacct,memory}; do
            [ -d "$hierarchy" ] || continue
            mkdir -p "$hierarchy/machine"
            echo $$ >"$hierarchy/machine/cgroup.procs"
        done
    fi
    # Kubelet sets these for the whole machine that the lab runs on. It is shown that they are set.
    mkdir -p "$folder/sys"
    local setting value
    while read -r setting value; do
        echo "$value" >"$folder/sys/$(basename "$setting")"
        mount --bind "$folder/sys/$(basename "$setting")" "/proc/sys/$setting"
    done <<'SETTINGS'
vm/overcommit_memory 1
vm/panic_on_oom 0
kernel/panic 10
kernel/panic_on_oops 1
kernel/keys/root_maxkeys 1000000
kernel/keys/root_maxbytes 25000000
SETTINGS
}

mount_disk() {
    local path
    mkdir -p "$folder"/{etc,etc.work,opt/cni/bin,lib/containerd,log/{pods,containers}}
    mount -t overlay -o "volatile,lowerdir=/etc,upperdir=$folder/etc,workdir=$folder/etc.work" overlay /etc
    mkdir -p /etc/cni/net.d
    printf '127.0.0.1 localhost\n%s %s\n' "$address" "$name" >/etc/hosts
    mount --bind "$folder/opt" /opt
    cp /usr/lib/cni/{loopback,portmap} /opt/cni/bin/
    for path in lib log; do
        mount --bind "$folder/$path" "/var/$path"
    done
    # In memory: each container that ends would sync the disk, which waits for all that others write there.
    mount -t tmpfs -o mode=711 tmpfs /var/lib/containerd
    mount -t tmpfs -o mode=755 tmpfs /run
    # Pods ask for mounts that are seen on the node too.
    mount --make-rshared /
}

wait_for() {
    local limit=$((SECONDS + 300 * ${CLUSTERMESH_LAB_PATIENCE:-1}))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $limit ] || { say "still fails after $limit s: $*"; exit 1; }
        sleep 0.2
    done
}

# Runs a program for as long as the node is there, as a machine's service manager does.
keep_running() {
    local log=$folder/$(basename "$1").log
    while :; do
        "$@" >>"$log" 2>&1 || true
        say "$(basename "$1") has ended; starting it again"
        sleep 1
    done
}

run_node() {
    local image
    hostname "$name"
    mount_kernel
    mount_disk
    if ! grep -qsw memory /sys/fs/cgroup/cgroup.controllers && [ -f /sys/fs/cgroup/cgroup.controllers ]; then
        # The lab's machine has bound its controllers to version 1. Containers get groups of version 2, but no limits.
        echo 'cgroupsPerQOS: false' >>"$folder/kubelet.yaml"
        echo '  disable_cgroup = true' >>"$folder/containerd.toml"
    fi
    keep_running containerd --config "$folder/containerd.toml" &
    wait_for ctr version
    for image in "${images[@]}"; do
        ctr --namespace k8s.io images import "$image" >/dev/null
    done
    # Those who begin earlier pause ever longer between their attempts.
    wait_for "$programs/kubectl" --kubeconfig "$folder/kubeconfig" get --raw=/readyz
    keep_running "$programs/kubelet" --kubeconfig "$folder/kubeconfig" --config "$folder/kubelet.yaml" \
        --hostname-override "$name" --node-ip "$address" &
    [ "${WITHOUT_KUBE_PROXY:-}" = 1 ] ||
        keep_running "$programs/kube-proxy" --kubeconfig "$folder/kubeconfig" --hostname-override "$name" \
            --proxy-mode iptables --conntrack-max-per-core 0 &
    # As the first process it also takes in those whose parents have ended.
    wait
}

case $stage in
    begin) exec unshare --mount --uts --ipc --pid --fork --kill-child "$0" join "${@:2}" ;;
    join)
        join_cgroups
        exec unshare --cgroup "$0" run "${@:2}"
        ;;
    run) run_node ;;
esac
