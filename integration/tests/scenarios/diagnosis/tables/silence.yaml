# Faults that spare all probes, so that only real calls show them.
nodes: [1, 2]
rounds:
  - - name: connection-hangs
      call: kept_answers
      untraced: true
      setup: [client: keep_connection]
      inject: [backend: "drop input tcp flags '&' psh == psh"]
      repair: [backend: reopen]
      cause: [established connections, in b at port 8080]
    - name: only-handshakes-pass
      call: ask tcp 80
      untraced: true
      inject: [backend: "drop input tcp flags '&' psh == psh"]
      repair: [backend: reopen]
      cause: [established connections, in b at port 8080]
    - name: client-blocked
      inject: [client: note_address, backend: drop_client]
      repair: [backend: reopen]
      cause: [calls get no answer, in b at port 8080]
      trace: [step=backend]
    - name: blocked-beside-a-denied-client
      setup: [lab: add-pod scanner a1 scanner]
      inject:
        - a: policy scanner egress '{"ports":[{"port":53,"protocol":"UDP"}]}'
        - lab: dial scanner $ROW.shop.svc.clusterset.local:80
        - client: note_address
        - backend: drop_client
      repair: [backend: reopen, lab: delete-pod scanner, a: delete networkpolicy]
      cause: [calls get no answer, a network policy in a]
      trace: [step=backend]
    - name: headless-pod-silent
      call: |
        pods=$(getent ahostsv4 ${TO%:*} | awk '/STREAM/ { print $1 }')
        [ $(wc -w <<<$pods) = 2 ] && for pod in $pods; do ask tcp 8080 $pod || exit; done
      untraced: true
      setup:
        - lab: add-pod replica b2 $ROW; serve replica
        - b: &headless "delete service; service 's/selector/clusterIP: None, &/'"
        - a: *headless
      inject: [client: note_address, backend: drop_client]
      repair: [backend: reopen]
      cause: [calls get no answer, in b at port 8080]
    - name: calls-move-late
      kind: warning
      calls: pass
      untraced: true
      setup: [lab: add-pod spare b2 $ROW; serve spare, a: until_ready 2]
      inject: [client: note_address, backend: drop_client]
      repair: [backend: reopen]
      cause: [first SYNs]
    - name: udp-silent
      kind: warning
      call: for _ in 1 2 3 4 5; do ask udp 80 || exit; done
      untraced: true
      setup:
        - b: "service 's/8080/&, protocol: UDP/'"
        - a: "service 's/8080/&, protocol: UDP/'"
      inject:
        # The agent follows a new backend within a second, and must then see it answer.
        - backend: note_address
        - client: for _ in $(seq 40); do ask udp 8080 $(cut -d" " -f1 $LAB/$ROW.address); sleep 0.1; done; note_address
        - backend: drop_client
      repair: [backend: reopen]
      cause: [UDP no longer, in b at port 8080]
    - name: called-port-closed
      setup:
        - b: &two-ports "service 's/8080}/&, {name: admin, port: 81, targetPort: 8080}/'"
        - a: *two-ports
      inject: [b: "service 's/8080}/8081}, {name: admin, port: 81, targetPort: 8080}/'"]
      repair: [b: *two-ports]
      cause: [no backend serves port 80]
      trace: [step=backend|step=service]

  - - name: one-way-udp
      kind: harmless
      calls: pass
      call: echo count >/dev/udp/${TO/://}
      untraced: true
      setup:
        - backend: drop output udp sport 8080
        - b: "service 's/8080/&, protocol: UDP/'"
        - a: "service 's/8080/&, protocol: UDP/'"
    - name: slight-loss
      kind: harmless
      calls: pass
      untraced: true
      setup: [client: keep_connection]
      inject:
        - client: note_address
        - backend: drop_client numgen inc mod 29 == 0
    - name: deleted-while-connected
      kind: harmless
      calls: pass
      setup: [client: keep_connection]
      inject:
        - lab: add-pod successor b2 $ROW; serve successor
        - a: until_ready 2
        - b: delete workload
        - a: clustermesh status --wait
        # The client gets no FIN, and keeps retransmitting.
        - backend: drop output tcp sport 8080
        - lab: delete-pod $ROW
      repair: [a: sleep 20]

  - - name: node-dies-while-connected
      kind: warning
      calls: pass
      untraced: true
      backend: b2
      setup: [client: keep_connection, lab: add-pod survivor b1 $ROW; serve survivor, a: until_ready 2]
      inject: [lab: power-off b2, a: sleep 20]
      repair:
        - lab: power-on b2; start b2; serve $ROW
        # The dead node is the only finding, also after its return.
        - a: |
            sleep 15
            awk "/WARN/ && /$ROW/ && /calls-unanswered|backend-silent/ { print; exit 1 }" $LAB/a/n1/agent.log
      about: [peer b]
      cause: [peer-nodes-dead]
