# The gate runs this table. ../table.rs describes the fields, and tools.sh has the functions.
nodes: [2, 2]
rounds:
  - - name: target-port
      inject: [b: service s/8080/8081/]
      repair: [b: service]
      cause: [In b, "8081", connection refused]
      trace: [step=backend, "8081"]
    - name: policy-in-peer
      kind: warning
      inject: [b: policy $ROW ingress '']
      repair: [b: delete networkpolicy]
      cause: [policy in b]
      trace: [step=ingress-policy]
    - name: one-node-blocked
      backend: b2
      inject: [b: drop forward ip daddr 172.30.2.12 udp dport 51871-51872]
      repair: [b: reopen]
      about: [peer b]
      cause: [peer-nodes-dead, n2, "51871"]
      trace: [step=path, "51871"]
    - name: forgotten-evacuation
      kind: warning
      calls: pass
      inject: [a: clustermesh evacuate a]
      repair: [a: clustermesh evacuate a --undo]
      about: [cluster a]
      cause: [--undo]

  - - name: peer-server-stopped
      calls: pass
      inject: [lab: stop b-server]
      repair: [lab: start b-server]
      about: [peer b]
      cause: [is the peer's server running]
    - name: agent-stopped
      calls: pass
      client: a2
      inject: [lab: stop a2]
      repair: [lab: start a2]
      about: [n2]
      cause: [agent-disconnected]
      trace: [step=client]
