apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {namespace: metallb-system, name: lan}
spec:
  addresses: [192.0.2.16/28, 192.0.2.100 - 192.0.2.120]
  autoAssign: true
  avoidBuggyIPs: false
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {namespace: metallb-system, name: public, labels: {reach: world}}
spec:
  addresses: ["2001:db8::/124"]
  autoAssign: false
  avoidBuggyIPs: true
  serviceAllocation:
    priority: 5
    namespaces: [shop]
    namespaceSelectors: [{matchLabels: {team: pay}}]
    serviceSelectors: [{matchLabels: {tier: edge}}]
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {namespace: shop, name: tenant}
spec:
  addresses: [192.0.2.1/32]
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {namespace: metallb-system, name: racks}
spec:
  ipAddressPools: [lan]
  interfaces: [eth1]
  nodeSelectors: [{matchLabels: {rack: a}}, {matchLabels: {rack: b}}]
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {namespace: metallb-system, name: world}
spec:
  ipAddressPoolSelectors: [{matchLabels: {reach: world}}]
  peers: [tor]
  aggregationLength: 32
  aggregationLengthV6: 124
  localPref: 200
  communities: [internal-only, "large:1:2:3"]
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {namespace: metallb-system, name: of-no-pool}
spec:
  ipAddressPools: [deleted]
---
apiVersion: metallb.io/v1beta1
kind: Community
metadata: {namespace: metallb-system, name: names}
spec:
  communities: [{name: internal-only, value: "65535:65281"}]
---
apiVersion: metallb.io/v1beta1
kind: BFDProfile
metadata: {namespace: metallb-system, name: fast}
spec:
  receiveInterval: 150
  echoMode: true
  passiveMode: false
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {namespace: metallb-system, name: tor}
spec:
  myASN: 64512
  peerASN: 64512
  peerAddress: 192.0.2.1
  peerPort: 179
  holdTime: 1m30s
  keepaliveTime: 0s
  disableMP: false
  bfdProfile: fast
  passwordSecret: {name: tor-password, namespace: metallb-system}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {namespace: metallb-system, name: spare}
spec:
  myASN: 64512
  peerASN: 64513
  peerAddress: 192.0.2.2
  enableGracefulRestart: true
  nodeSelectors: [{matchLabels: {rack: a}}, {matchLabels: {rack: b}}]
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {namespace: metallb-system, name: red}
spec:
  myASN: 64512
  peerASN: 64513
  peerAddress: 192.0.2.3
  password: inline
  vrf: red
---
events:
  - [IPAddressPool, not in the namespace metallb-system]
  - [BFDProfile, ignores spec.echoMode]
  - [BGPPeer, spec.vrf]
specs:
  lan:
    addresses: [192.0.2.16-192.0.2.31, 192.0.2.100 - 192.0.2.120]
    autoAssign: true
    l2: true
    l2Announcements:
      - {nodeSelector: {matchLabels: {rack: a}}, interfaces: [^eth1$]}
      - {nodeSelector: {matchLabels: {rack: b}}, interfaces: [^eth1$]}
    bgp: false
  public:
    addresses: ["2001:db8::-2001:db8::f"]
    autoAssign: false
    avoidBuggyIPs: true
    priority: 5
    serviceSelectors:
      - {matchLabels: {tier: edge}, matchExpressions: [{key: io.kubernetes.service.namespace, operator: In, values: [shop]}]}
      - {matchLabels: {tier: edge, io.cilium.k8s.namespace.labels.team: pay}}
    l2: false
    bgp: true
  metallb.tor:
    address: 192.0.2.1
    port: 179
    asn: 64512
    localASN: 64512
    holdTimeSeconds: 90
    restartTimeSeconds: 0
    bfd: {receiveIntervalMs: 150}
    passwordSecret: {name: tor-password, namespace: metallb-system}
    advertisements:
      - type: LoadBalancerIP
        pools: [public]
        aggregationLength: 32
        aggregationLengthV6: 124
        localPreference: 200
        communities: ["65535:65281", "large:1:2:3"]
  metallb.spare: &spare
    address: 192.0.2.2
    asn: 64513
    localASN: 64512
    holdTimeSeconds: 90
    restartTimeSeconds: 120
    nodeSelector: {matchLabels: {rack: a}}
    advertisements: []
  metallb.spare.1:
    <<: *spare
    nodeSelector: {matchLabels: {rack: b}}
  metallb.red: {password: inline}
