# L7 rules, mTLS and the nodes' proxies, with flows off. A round's proxies end with it.
nodes: [1, 3]
rounds:
  - - name: http-in-peer
      kind: warning
      serve: &http http --name web --port 8080
      # Every other request is one that the rules deny.
      call: &requests |
        cd "$LAB" && path=orders
        rm "$ROW.turn" 2>/dev/null || { touch "$ROW.turn" && path=admin; }
        curl -fsS -m 2 --noproxy '*' -o /dev/null "http://$TO/$path"
      calls: some-fail
      setup: [lab: start-proxy a1; start-proxy b1]
      inject: [b: "l7_policy $ROW ingress 'http: [{path: /orders}]'"]
      repair: [b: "l7_policy $ROW ingress 'http: [{path: /orders}, {path: /admin}]'"]
      cause: [HTTP rules in b, "403", at ingress]
      trace: [HTTP rules in b]
    - name: http-at-egress
      kind: warning
      serve: *http
      call: *requests
      calls: some-fail
      inject: [a: "l7_policy $ROW-client egress 'http: [{path: /orders}]'"]
      repair: [a: delete ciliumnetworkpolicy]
      cause: [HTTP rules in a, at egress]
      trace: [rules]
    - name: kafka-in-peer
      kind: warning
      serve: *http
      # A ListGroups request. If it passes, the backend rejects it in HTTP.
      call: |
        exec 3<>"/dev/tcp/${TO/://}"
        printf '\0\0\0\12\0\20\0\0\0\0\0\1\0\0' >&3
        timeout 2 head -c 4 <&3 | grep -q HTTP
      untraced: true
      inject: [b: "l7_policy $ROW ingress 'kafka: [{role: produce, topic: orders}]'"]
      repair: [b: delete ciliumnetworkpolicy]
      cause: [Kafka rules in b]
    - name: proxy-missing
      backend: b2
      serve: *http
      call: *requests
      inject: [b: "l7_policy $ROW ingress 'http: [{method: GET}]'"]
      repair: [lab: start-proxy b2]
      cause: [a node in b lacks its proxy]
      trace: [step=ingress-policy, proxy.enabled]
    - name: proxy-hangs
      backend: b3
      serve: *http
      call: *requests
      setup: [lab: start-proxy b3, b: "l7_policy $ROW ingress 'http: [{method: GET}]'"]
      inject: [lab: signal SIGSTOP program proxy-b3]
      repair: [lab: signal SIGCONT program proxy-b3]
      cause: [In b, proxy hangs]
      trace: [step=backend, proxy hangs]

  - - name: tunnel-unanswered
      setup:
        - lab: issue-svids a; issue-svids b; start-proxy a1; start-proxy b1
        - a: mtls $ROW-client strict
        - b: mtls $ROW strict
      inject: [lab: stop-proxy b1]
      repair: [lab: start-proxy b1]
      cause: [a node in b lacks its proxy]
      trace: [step=ingress-policy, proxy.enabled]
    - name: strict-in-peer
      kind: warning
      backend: b2
      setup: [lab: start-proxy b2, a: mtls $ROW-client disabled, b: mtls $ROW permissive n2]
      inject: [b: mtls $ROW strict n2]
      repair: [b: mtls $ROW permissive n2]
      cause: [strict mTLS in b, permissive]
      trace: [step=ingress-policy, mTLS]
