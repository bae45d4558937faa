# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: bgpneighbors.clustermesh.io
spec:
  group: clustermesh.io
  names:
    kind: BGPNeighbor
    listKind: BGPNeighborList
    plural: bgpneighbors
    singular: bgpneighbor
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.address
      name: Address
      type: string
    - jsonPath: .spec.asn
      name: ASN
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: >-
          A router to which nodes announce their pod CIDRs and the addresses of Services
          by BGP.
        properties:
          spec:
            description: A router to which nodes announce routes.
            properties:
              address:
                description: The router's IPv4 or IPv6 address.
                type: string
              advertisements:
                description: >-
                  The routes with their attributes, in place of podCIDRs, loadBalancerIPs and
                  egressIPs. An empty list announces nothing.
                items:
                  description: Some routes, and their attributes.
                  properties:
                    aggregationLength:
                      description: "The prefix length of routes to IPv4 addresses of Services; left out: 32."
                      maximum: 255
                      minimum: 0
                      type: integer
                    aggregationLengthV6:
                      description: "The same for IPv6; left out: 128."
                      maximum: 255
                      minimum: 0
                      type: integer
                    communities:
                      description: >-
                        Standard, large or well-known communities, such as 65000:100, 4200000000:1:2 or
                        no-export.
                      items:
                        type: string
                      type: array
                    family:
                      description: "Left out: both families."
                      enum:
                      - IPv4
                      - IPv6
                      type: string
                    localPreference:
                      description: "Only iBGP carries it; left out: 100."
                      minimum: 0
                      type: integer
                    nodeSelector:
                      description: "Labels of the nodes that announce these routes; left out: all of the neighbor's nodes."
                      properties:
                        matchExpressions:
                          description: Further terms.
                          items:
                            description: One term about one label.
                            properties:
                              key:
                                description: Key of the label.
                                type: string
                              operator:
                                description: "`In` and `NotIn` compare the label with `values`. `Exists` and `DoesNotExist` take no values."
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: Values, for `In` and `NotIn`.
                                items:
                                  type: string
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                          type: array
                        matchLabels:
                          additionalProperties:
                            type: string
                          description: Labels that must be there with that value.
                          type: object
                      type: object
                    pools:
                      description: "Names of LoadBalancerIPPools; left out: all pools."
                      items:
                        type: string
                      type: array
                    serviceSelector:
                      description: "Labels of the Services; left out: all Services."
                      properties:
                        matchExpressions:
                          description: Further terms.
                          items:
                            description: One term about one label.
                            properties:
                              key:
                                description: Key of the label.
                                type: string
                              operator:
                                description: "`In` and `NotIn` compare the label with `values`. `Exists` and `DoesNotExist` take no values."
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: Values, for `In` and `NotIn`.
                                items:
                                  type: string
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                          type: array
                        matchLabels:
                          additionalProperties:
                            type: string
                          description: Labels that must be there with that value.
                          type: object
                      type: object
                    type:
                      description: PodCIDR, LoadBalancerIP, ExternalIP or EgressIP.
                      enum:
                      - PodCIDR
                      - LoadBalancerIP
                      - ExternalIP
                      - EgressIP
                      type: string
                  required:
                  - type
                  type: object
                type: array
              asn:
                description: Its AS number.
                minimum: 0
                type: integer
              bfd:
                description: Turns BFD on; `{}` has the defaults.
                properties:
                  detectMultiplier:
                    description: "The router drops a node's routes after so many lost packets; at least 2. Left out: 3."
                    maximum: 255
                    minimum: 0
                    type: integer
                  multihop:
                    description: >-
                      Set it if the router has the session as a multihop one (UDP port 4784 in place
                      of 3784).
                    type: boolean
                  receiveIntervalMs:
                    description: "The shortest interval between the router's packets, 10 to 60000; left out: 300."
                    minimum: 0
                    type: integer
                  transmitIntervalMs:
                    description: The same for a node's packets.
                    minimum: 0
                    type: integer
                type: object
              ebgpMultihop:
                description: "The TTL of the session's packets; left out: 255."
                maximum: 255
                minimum: 0
                type: integer
              egressIPs:
                description: "Whether egress gateways announce their addresses; left out: false."
                type: boolean
              gracefulShutdownSeconds:
                description: "A drained node announces its routes so long with the community graceful-shutdown; left out: 30."
                maximum: 65535
                minimum: 0
                type: integer
              holdTimeSeconds:
                description: "After so long without a message the router drops a node's routes; at least 3. Left out: 30."
                maximum: 65535
                minimum: 0
                type: integer
              keepaliveTimeSeconds:
                description: "The longest pause between KEEPALIVEs; left out: a third of the hold time."
                maximum: 65535
                minimum: 0
                type: integer
              learn:
                description: Makes nodes install the router's routes; `{}` has the defaults.
                properties:
                  maxPrefixes:
                    description: "Nodes ignore further routes, and report that; at most 10000. Left out: 1000."
                    maximum: 65535
                    minimum: 0
                    type: integer
                  within:
                    description: "Only routes within these CIDRs; left out: all routes."
                    items:
                      type: string
                    type: array
                type: object
              loadBalancerIPs:
                description: "Whether nodes announce the addresses of Services of type LoadBalancer; left out: true."
                type: boolean
              localASN:
                description: The AS number of the nodes. If it is the router's, the sessions are iBGP.
                minimum: 0
                type: integer
              nodeSelector:
                description: "Labels of the nodes that connect to it; left out: all nodes."
                properties:
                  matchExpressions:
                    description: Further terms.
                    items:
                      description: One term about one label.
                      properties:
                        key:
                          description: Key of the label.
                          type: string
                        operator:
                          description: "`In` and `NotIn` compare the label with `values`. `Exists` and `DoesNotExist` take no values."
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: Values, for `In` and `NotIn`.
                          items:
                            type: string
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                  matchLabels:
                    additionalProperties:
                      type: string
                    description: Labels that must be there with that value.
                    type: object
                type: object
              passwordSecret:
                description: The Secret with the key `password`, or the BGPPassword, for TCP MD5.
                properties:
                  name:
                    description: Its name.
                    type: string
                  namespace:
                    description: "Left out: the namespace of the object that has the reference."
                    type: string
                required:
                - name
                type: object
              podCIDRs:
                description: "Whether each node announces its pod CIDRs; left out: true."
                type: boolean
              port:
                description: "Its TCP port; left out: 179."
                maximum: 65535
                minimum: 0
                type: integer
              restartTimeSeconds:
                description: "The router keeps a node's routes so long while its speaker restarts; 0 turns graceful restart off. Left out: 60."
                maximum: 65535
                minimum: 0
                type: integer
              routerID:
                description: "The BGP identifier; left out: the node's IPv4 address."
                type: string
              sourceAddress:
                description: "The address from which the node connects, and its next hop; left out: the kernel chooses."
                type: string
            required:
            - address
            - asn
            - localASN
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
