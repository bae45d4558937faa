# Faults of whole clusters, of their servers, and of certificates.
nodes: [1, 1, 1]
clocks: [b-server]
rounds:
  - - name: peer-server-and-backend-down
      inject: [lab: stop b-server; signal SIGKILL program $ROW]
      repair: [lab: start b-server; serve $ROW]
      about: [peer b]
      cause: [peer-disconnected, service-refuses]
      trace: [step=backend, refuse]
    - name: wan-cut
      backend: c1
      inject: [c: drop forward]
      repair: [c: reopen]
      about: [peer c]
      cause: [peer-cut-off, peer-disconnected]
      trace: [step=path, peer-disconnected|timed out]
    - name: certificate-ends-soon
      kind: warning
      calls: pass
      backend: a1
      inject: [a: reissue 362 server server --san 172.30.1.2]
      repair: [a: reissue 0 server server --san 172.30.1.2]
      about: [server]
      cause: [certificate-expiring]

  - - name: hidden-by-view
      inject:
        - b: |
            clustermesh apply -f - <<<'{apiVersion: clustermesh.io/v1, kind: PeerView, metadata: {name: a}, spec: {namespaces: [web]}}'
      repair: [b: clustermesh delete peerview a]
      cause: ["In b", not shared, PeerView]
      trace: [step=service, share]
    - name: peer-clock-steps
      kind: warning
      calls: pass
      backend: a1
      inject: [lab: clock b-server 600]
      repair: [lab: clock b-server 0]
      about: [peer b]
      cause: [clock-differs]
    - name: server-port-closed
      calls: pass
      backend: c1
      inject: [c: drop forward iifname wan0 tcp dport 2379]
      repair: [c: reopen]
      about: [peer c]
      cause: [peer-disconnected, firewall]

  - - name: disconnected-by-peer
      backend: c1
      inject: [c: "edit $SERVER_CONFIG '/^name = \"a\"/,/^..peers/d'"]
      repair: [c: restore $SERVER_CONFIG]
      about: [peer c]
      cause: [does not list]
      trace: [step=path, does not list]
    - name: small-mtu
      calls: pass
      inject: [b: drop forward meta l4proto udp meta length gt 1400]
      repair: [b: reopen]
      about: [peer b, n1]
      cause: [mtu-black-hole]
      trace: [MTU]
    - name: peer-certificate-ends
      calls: pass
      backend: a1
      # It has 17 seconds left, so the connection is open when it expires.
      inject: [b: reissue 364.9998 server server --san 172.30.2.2, lab: stop b-server; start b-server]
      repair: [b: reissue 0 server server --san 172.30.2.2]
      about: [peer b]
      cause: [peer-certificate-expired]

  - - name: own-server-stopped
      kind: no-server
      calls: pass
      inject: [lab: stop a-server]
      repair: [lab: start a-server]
      cause: [refused]
      trace: [step=client]
