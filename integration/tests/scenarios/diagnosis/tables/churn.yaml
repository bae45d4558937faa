# A healthy mesh on a busy day.
nodes: [2, 2]
setup: [lab: open-enrolment]
rounds:
  - - name: rollout
      kind: harmless
      calls: pass
      inject:
        - lab: add-pod second b2 $ROW; serve second
        - a: until_ready 2
        - b: delete workload
        - a: clustermesh status --wait
        - lab: delete-pod $ROW; add-pod $ROW b1 $ROW; serve $ROW
    - name: short-lived-objects
      kind: harmless
      calls: pass
      inject:
        - b: |
            for _ in 1 2 3 4 5; do
                policy $ROW ingress '{ports: [{port: 8080}]}'
                service "s/name: $ROW/name: preview/"
                clustermesh status --wait
                delete networkpolicy
                clustermesh delete service shop/preview
            done
    - name: restarts
      kind: harmless
      calls: pass
      inject:
        - lab: stop a-server; start a-server; stop b-server; start b-server
        - lab: stop a1; start a1; stop a2; start a2; stop b1; start b1; stop b2; start b2
    - name: key-rotation
      kind: harmless
      calls: pass
      inject: [a1: clustermesh encryption rotate --socket $LAB/a/n1/run/agent.sock]
    - name: new-members
      kind: harmless
      calls: pass
      inject:
        - b: clustermesh dev-ca issue node n3 --cluster b --dir $LAB/pki --out $PKI
        - lab: add-node b; start b3; boot vm1; join vm1 app
      repair:
        - vm1: clustermesh-vm leave
        - lab: stop b3
        - b: until clustermesh delete node n3; do sleep 0.5; done
        # A false alarm may come late, as one about loss does.
        - a: sleep 15
