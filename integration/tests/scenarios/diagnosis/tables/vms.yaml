# Faults of VMs, as clients and as backends.
nodes: [1, 1]
setup:
  - lab: open-enrolment; boot vm1; boot vm2; boot vm3
  - lab: join vm1 vm-off; join vm2 app; join vm3 app
rounds:
  - - name: vm-off
      backend: vm1
      inject: [lab: power-off vm1]
      repair: [lab: power-on vm1; serve vm1, vm1: start_agent]
      about: [vm1]
      cause: [node-dead]
      trace: [step=path, vm1]
    - name: vm-security-group
      client: vm2
      inject: [a: drop forward iifname wan0 ip daddr 172.30.1.13 meta l4proto udp]
      repair: [a: reopen]
      about: [peer b]
      cause: [vm2, "51871"]
      trace: [step=path, "51871"]
      doctor: ["51871"]
    - name: vm-resolver-replaced
      client: vm3
      backend: a1
      inject: [vm3: cp /etc/resolv.conf /etc/resolv.conf.$ROW; echo nameserver 172.30.1.1 >/etc/resolv.conf]
      repair: [vm3: restore /etc/resolv.conf]
      about: [vm3]
      cause: [vm-resolver-fails]
      trace: [step=dns]
      doctor: [resolv.conf]

  - - name: vm-agent-killed
      # The agent is also the resolver, so calls by name fail.
      client: vm2
      inject: [vm2: kill -KILL $(</run/clustermesh-vm.pid)]
      repair: [vm2: start_agent]
      about: [vm2]
      cause: [agent-disconnected]
      trace: [step=client]
      doctor: [systemctl restart]
    - name: vm-cut-from-server
      client: vm3
      calls: pass
      inject: [a-server: drop input ip saddr 172.30.1.14]
      repair: [a-server: reopen]
      about: [vm3]
      cause: [agent-disconnected]
      trace: [step=client]
      doctor: [TCP]
