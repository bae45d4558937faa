apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata: {name: lan}
spec:
  blocks: [{cidr: 192.0.2.16/28}, {start: 192.0.2.100, stop: 192.0.2.120}, {start: 192.0.2.200}]
---
apiVersion: cilium.io/v2alpha1
kind: CiliumLoadBalancerIPPool
metadata: {name: lan}
spec:
  blocks: [{cidr: 192.0.2.16/28}, {start: 192.0.2.100, stop: 192.0.2.120}, {start: 192.0.2.200}]
---
apiVersion: cilium.io/v2alpha1
kind: CiliumLoadBalancerIPPool
metadata: {name: old}
spec:
  cidrs: [{cidr: 198.51.100.0/24}]
  allowFirstLastIPs: "No"
  disabled: true
  serviceSelector: {matchLabels: {io.kubernetes.service.namespace: shop}}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata: {name: workers}
spec:
  nodeSelector: {matchLabels: {kubernetes.io/os: linux}}
  interfaces: ["^eth[0-9]+"]
  externalIPs: true
  loadBalancerIPs: true
---
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata: {name: announces-nothing}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata: {name: malformed}
spec: {interfaces: ["*"], loadBalancerIPs: true}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumBGPClusterConfig
metadata: {name: rack}
spec:
  bgpInstances:
    - name: AS 64512
      localASN: 64512
      localPort: 179
      peers:
        - {name: ToR_1, peerASN: 64513, peerAddress: 192.0.2.1, peerConfigRef: {name: tor, group: cilium.io, kind: CiliumBGPPeerConfig}}
---
apiVersion: cilium.io/v2
kind: CiliumBGPNodeConfigOverride
metadata: {name: n1}
spec:
  bgpInstances: [{name: AS 64512, localASN: 64600, routerID: 192.0.2.11, peers: [{name: ToR_1, localAddress: 192.0.2.11}]}]
---
apiVersion: cilium.io/v2
kind: CiliumBGPPeerConfig
metadata: {name: tor}
spec:
  timers: {holdTimeSeconds: 9, keepAliveTimeSeconds: 3, connectRetryTimeSeconds: 120}
  authSecretRef: tor-password
  ebgpMultihop: 4
  gracefulRestart: {enabled: true, restartTimeSeconds: 15}
  families:
    - {afi: ipv4, safi: unicast, advertisements: {matchLabels: {advertise: bgp}}}
    - {afi: ipv6, safi: unicast}
---
apiVersion: cilium.io/v2
kind: CiliumBGPAdvertisement
metadata: {name: all, labels: {advertise: bgp}}
spec:
  advertisements:
    - advertisementType: PodCIDR
      attributes: {communities: {standard: ["64512:9"], wellKnown: [no-export], large: ["1:2:3"]}, localPreference: 50}
    - advertisementType: Service
      service: {addresses: [ClusterIP, LoadBalancerIP, ExternalIP], aggregationLengthIPv4: 28}
      selector: {matchLabels: {tier: edge}}
    - advertisementType: Service
      service: {addresses: [LoadBalancerIP]}
---
apiVersion: cilium.io/v2
kind: CiliumBGPAdvertisement
metadata: {name: not-selected}
spec:
  advertisements: [{advertisementType: PodCIDR}]
---
apiVersion: cilium.io/v2alpha1
kind: CiliumBGPPeeringPolicy
metadata: {name: old}
---
events:
  - [CiliumL2AnnouncementPolicy, is no regular expression]
  - [CiliumBGPClusterConfig, spec.bgpInstances.0.localPort]
  - [CiliumBGPAdvertisement, advertisements of ClusterIP]
  - [CiliumBGPAdvertisement, without a selector]
  - [CiliumBGPPeeringPolicy, deprecated]
specs:
  lan:
    addresses: [192.0.2.16-192.0.2.31, 192.0.2.100-192.0.2.120, 192.0.2.200]
    l2: true
    l2Announcements: &l2
      - nodeSelector: {matchLabels: {kubernetes.io/os: linux}}
        interfaces: ["^eth[0-9]+"]
        serviceSelector:
          matchExpressions: [{key: clustermesh.io/load-balancer-class, operator: NotIn, values: [io.cilium/bgp-control-plane]}]
  old:
    addresses: [198.51.100.0/24]
    disabled: true
    serviceSelectors: [{matchLabels: {io.kubernetes.service.namespace: shop}}]
    l2: true
    l2Announcements: *l2
  cilium.rack.as-64512.tor-1: &common
    address: 192.0.2.1
    asn: 64513
    localASN: 64512
    nodeSelector: {matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [n1]}]}
    holdTimeSeconds: 9
    keepaliveTimeSeconds: 3
    restartTimeSeconds: 15
    ebgpMultihop: 4
    passwordSecret: {name: tor-password, namespace: kube-system}
    advertisements:
      - {type: PodCIDR, family: IPv4, communities: ["64512:9", no-export, "1:2:3"], localPreference: 50}
      - type: LoadBalancerIP
        family: IPv4
        aggregationLength: 28
        serviceSelector: &edge
          matchLabels: {tier: edge}
          matchExpressions: [{key: clustermesh.io/load-balancer-class, operator: NotIn, values: [io.cilium/l2-announcer]}]
      - {type: ExternalIP, family: IPv4, aggregationLength: 28, serviceSelector: *edge}
  cilium.rack.as-64512.tor-1.n1:
    <<: *common
    localASN: 64600
    routerID: 192.0.2.11
    sourceAddress: 192.0.2.11
    nodeSelector: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n1]}]}
