# A tool for scanning, capturing or relaying traffic runs.
apiVersion: cilium.io/v1alpha1
kind: TracingPolicy
metadata:
  name: network-tools
spec:
  options: [{name: policy-mode, value: monitor}]
  podSelector:
    matchExpressions:
      - {key: io.kubernetes.pod.namespace, operator: NotIn, values: [kube-system]}
  kprobes:
    - call: security_bprm_check
      syscall: false
      message: A network tool ran
      args: [{index: 0, type: linux_binprm}]
      selectors:
        - matchArgs:
            - index: 0
              operator: Postfix
              values: [/nc, /nc.openbsd, /nc.traditional, /ncat, /nmap, /socat, /tcpdump]
          matchActions: [{action: Sigkill}, {action: Post, rateLimit: 1m}]
    # BusyBox is one binary for many commands, so only the called name tells them apart.
    - call: sys_execve
      syscall: true
      message: A network tool was called
      args: [{index: 0, type: string}]
      selectors:
        - matchArgs: [{index: 0, operator: Postfix, values: [/nc]}]
          matchActions: [{action: Sigkill}, {action: Post, rateLimit: 1m}]
