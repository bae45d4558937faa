# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: loadbalancerippools.clustermesh.io
spec:
  group: clustermesh.io
  names:
    kind: LoadBalancerIPPool
    listKind: LoadBalancerIPPoolList
    plural: loadbalancerippools
    singular: loadbalancerippool
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.addresses
      name: Addresses
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: >-
          Addresses for Services of type LoadBalancer. Nodes announce them by ARP, NDP
          and BGP.
        properties:
          spec:
            description: Addresses for Services of type LoadBalancer, and how nodes announce them.
            properties:
              addresses:
                description: >-
                  CIDRs such as 192.0.2.16/28, and ranges such as 192.0.2.100-192.0.2.120. Nobody
                  else may use them.
                items:
                  type: string
                minItems: 1
                type: array
              autoAssign:
                description: "With false, a Service must request the pool or one of its addresses; left out: true."
                type: boolean
              avoidBuggyIPs:
                description: >-
                  Skips IPv4 addresses that end in .0 or .255, unless a Service requests them.
                  Some routers drop their packets.
                type: boolean
              bgp:
                description: "Whether nodes announce the addresses to their BGP neighbors; left out: true."
                type: boolean
              disabled:
                description: The pool gives no new addresses. Services keep those that they have.
                type: boolean
              l2:
                description: "Whether one node answers ARP and NDP for each address; left out: true."
                type: boolean
              l2Announcements:
                description: "Limits ARP and NDP to these pairs of Services and nodes; left out: no limit."
                items:
                  description: Nodes that may answer ARP and NDP for the addresses of some Services.
                  properties:
                    interfaces:
                      description: "Regular expressions for the names of the devices that answer, such as `^eth[0-9]+$`; left out: no limit."
                      items:
                        type: string
                      type: array
                    nodeSelector:
                      description: "Labels of the nodes; left out: all that the pool selects."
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
                    serviceSelector:
                      description: "Labels of the Services; left out: all."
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
                  type: object
                type: array
              nodeSelector:
                description: "Labels of the nodes that may announce the addresses; left out: all nodes."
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
              priority:
                description: "Pools with lower numbers are used first; left out: after those with a number."
                minimum: 0
                type: integer
              serviceSelectors:
                description: "A Service gets a new address only if one of these matches its labels; left out: all Services."
                items:
                  description: Selects objects by their labels; every term must hold.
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
                type: array
              vms:
                description: Whether `nodeSelector` also matches VMs, by the labels of their tokens.
                type: boolean
            required:
            - addresses
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
