# Faults of nodes, of their agents, and of the network between them.
nodes: [3, 2, 1]
clocks: [a2]
setup: [lab: stop a1; configure a1 socket_dir strict=true\nsocket_dir; start a1]
rounds:
  - - name: peer-node-off
      backend: b2
      inject: [lab: power-off b2]
      repair: [lab: power-on b2; start b2; serve $ROW]
      about: [peer b]
      cause: [peer-nodes-dead, n2]
      trace: [step=path, n2]
    - name: own-node-off
      backend: a3
      inject: [lab: power-off a3]
      repair: [lab: power-on a3; start a3; serve $ROW]
      about: [n3]
      cause: [node-dead]
      trace: [step=path, n3]
    - name: lossy-link
      calls: some-fail
      backend: c1
      inject: [c: drop forward numgen random mod 100 lt 15]
      repair: [c: reopen]
      about: [peer c]
      cause: [packet-loss]
      trace: [step=path, los]
    - name: node-clock-steps
      kind: warning
      calls: pass
      client: a2
      inject: [lab: clock a2 600]
      repair: [lab: clock a2 0]
      about: [n2]
      cause: [clock-differs]

  - - name: tunnel-port-closed
      backend: a3
      inject: [a: drop switch oifname n3 udp dport 8472]
      repair: [a: reopen]
      about: [n3]
      cause: [node-unreachable, "8472"]
      trace: [step=path, "8472"]
    - name: client-node-blocked
      inject: [b: drop forward ip saddr 172.30.1.11 udp dport 51871-51872]
      repair: [b: reopen]
      about: [peer b]
      cause: [peer-cut-off, n1, "51871"]
      trace: [step=path, "51871"]
    - name: encryption-off
      backend: c1
      inject: [lab: stop c1; configure c1 "inter-cluster" "off"; start c1]
      repair: [lab: stop c1; configure c1 "off" "inter-cluster"; start c1]
      about: [peer c, n1]
      cause: [turn encryption on]
      trace: [step=path, encrypt]
    - name: node-boots-a-day-behind
      calls: pass
      client: a2
      backend: a2
      inject: [lab: stop a2; clock a2 -86400; start a2]
      repair: [lab: clock a2 0]
      about: [n2]
      cause: [agent-disconnected, a clock is wrong]
      trace: [step=client]

  - - name: agent-hangs
      calls: pass
      backend: a2
      inject: [lab: signal SIGSTOP agent a2]
      repair: [lab: signal SIGCONT agent a2]
      about: [n2]
      cause: [agent-disconnected]
    - name: agent-cut-from-server
      calls: pass
      client: a3
      inject: [a-server: drop input ip saddr 172.30.1.13]
      repair: [a-server: reopen]
      about: [n3]
      cause: [agent-disconnected]
      trace: [step=client]
    - name: wireguard-ports-closed
      backend: c1
      inject: [c: drop forward udp dport 51871-51872]
      repair: [c: reopen]
      about: [peer c]
      cause: [peer-cut-off, "51871"]
      trace: [step=path, "51871"]
    # The table's limit holds for the whole machine, so a rule imitates a full one.
    - name: full-conntrack
      backend: b2
      inject: [b: drop forward ip daddr 172.30.2.12]
      repair: [b: reopen]
      about: [peer b]
      cause: [conntrack]
      trace: [step=path, conntrack]
      misdiagnosed: from outside, a router's full table looks like a closed port
