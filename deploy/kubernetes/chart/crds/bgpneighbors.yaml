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
              asn:
                description: Its AS number.
                minimum: 0
                type: integer
              holdTimeSeconds:
                description: "After so long without a message the router drops a node's routes; at least 3. Left out: 30."
                maximum: 65535
                minimum: 0
                type: integer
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
