# Mistakes in Services, backends and policies.
nodes: [2, 1]
rounds:
  - - name: not-global-there
      inject: [b: service 's/service.cilium.io.global. "true"//']
      repair: [b: service]
      cause: ["In b: not shared", annotation|service.cilium.io/global]
      trace: [step=service, share]
    - name: not-global-here
      kind: warning
      inject: [a: service 's/service.cilium.io.global. "true"//']
      repair: [a: service]
      cause: [lacks the annotation]
      trace: [lacks the annotation]
    - name: shared-false
      inject:
        - b: |
            service 's|"true"|&, service.cilium.io/shared: "false"|'
      repair: [b: service]
      cause: ["In b: not shared"]
      trace: [step=service, share]
    - name: other-namespace
      inject: [b: delete service; service s/shop/default/]
      repair: [b: clustermesh delete service $ROW; service]
      cause: ["In b: not shared", namespace]
      trace: [step=service, share]
    - name: port-name
      inject: [b: service s/http/web/]
      repair: [b: service]
      cause: ['"web"']
      trace: [step=service, web]
    - name: port-protocol
      inject: [b: "service 's/8080/&, protocol: UDP/'"]
      repair: [b: service]
      cause: [UDP]
      trace: [UDP]
    - name: selector-typo
      inject: [b: "service 's/app: /&x/'"]
      repair: [b: service]
      cause: ["In a, b: no running pod matches"]
      trace: [step=service, "In a, b: no running pod"]
    - name: scaled-to-zero
      inject: [lab: delete-pod $ROW]
      repair: [lab: add-pod $ROW b1 $ROW; serve $ROW]
      cause: ["In a, b: no running pod matches"]
      trace: [step=service, "In a, b: no running pod"]
    - name: program-crashed
      inject: [lab: signal SIGKILL program $ROW]
      repair: [lab: serve $ROW]
      cause: [In b, connection refused]
      trace: [step=backend, refused]
    - name: health-check-fails
      inject: [b: "service 's|ports:|checks: [{type: HTTP, path: /healthz}], &|'"]
      repair: [b: service]
      cause: [In b, HTTP|/healthz]
      trace: [step=backend, HTTP|/healthz]
    - name: misspelt-name
      kind: wrong-call
      to: odrers.shop.svc.clusterset.local:80
      trace: [step=dns|step=service, odrers]
    - name: wrong-port
      kind: wrong-call
      to: wrong-port.shop.svc.clusterset.local:8080
      trace: [step=service, "8080"]
    - name: not-declared-here
      kind: wrong-call
      inject: [a: delete service]
      repair: [a: service]
      trace: [step=dns|step=service]

  - - name: policy-names-service-port
      kind: warning
      inject: [b: "policy $ROW ingress '{ports: [{port: 80}]}'"]
      repair: [b: delete networkpolicy]
      cause: [policy in b, "8080"]
      trace: [step=ingress-policy]
    - name: policy-forgets-cluster
      kind: warning
      inject: [b: "policy $ROW ingress '{from: [{podSelector: {matchLabels: {io.cilium.k8s.policy.cluster: b}}}]}'"]
      repair: [b: delete networkpolicy]
      cause: [policy in b]
      trace: [step=ingress-policy]
    - name: client-isolated
      kind: warning
      inject: [a: policy $ROW-client egress '']
      repair: [a: delete networkpolicy]
      cause: [policy in a]
      trace: [step=egress-policy]
    - name: policy-in-own-cluster
      kind: warning
      backend: a2
      inject: [a: policy $ROW ingress '']
      repair: [a: delete networkpolicy]
      cause: [policy in a]
      trace: [step=ingress-policy]
    - name: firewall-in-pod
      inject: [backend: drop input tcp dport 8080]
      repair: [backend: reopen]
      cause: [In b, "8080", timed out|no answer]
      trace: [step=backend]
    - name: program-hangs
      inject: [lab: signal SIGSTOP program $ROW]
      repair: [lab: signal SIGCONT program $ROW]
      cause: [accept|hang]
      trace: [step=backend, accept|hang]
    - name: standby-crashed
      kind: warning
      calls: pass
      setup: [lab: add-pod primary a2 $ROW; serve primary]
      inject: [lab: signal SIGKILL program $ROW]
      repair: [lab: serve $ROW]
      cause: [service-without-failover]
    - name: resolver-blocked
      client: a2
      inject: [a2: drop input iifname cm_host th dport 53]
      repair: [a2: reopen]
      about: [n2]
      cause: [dns-blocked]
      trace: [step=dns]
