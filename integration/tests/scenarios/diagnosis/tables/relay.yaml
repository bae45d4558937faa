# Two clusters behind NAT. Only b dials, and all traffic passes the servers.
nodes: [2, 2]
relayed: true
clocks: [b-server]
rounds:
  - - name: forwarder-hangs
      kind: heals
      inject: [lab: signal SIGSTOP forwarder a1]
      about: [n1]
      cause: [forwarder-down]
      trace: [step=path, forwarder]
    - name: wireguard-hangs
      kind: heals
      client: a2
      inject: [lab: signal SIGSTOP wireguard a2]
      about: [n2]
      cause: [wireguard-fails]
      trace: [step=path, WireGuard]

  - - name: relay-port-closed
      inject: [a: drop forward iifname wan0 tcp dport 2379]
      repair: [a: reopen]
      about: [peer b]
      cause: [peer-disconnected, peer-cut-off, firewall]
      trace: [step=path, firewall]

  - - name: certificate-has-ended
      inject: [b: reissue 366 peer remote, lab: stop b-server; start b-server]
      repair: [b: reissue 0 peer remote]
      about: [peer b]
      cause: [expired]
      trace: [step=path, expired]
