# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusteregressgatewaypolicies.clustermesh.io
spec:
  group: clustermesh.io
  names:
    kind: ClusterEgressGatewayPolicy
    listKind: ClusterEgressGatewayPolicyList
    plural: clusteregressgatewaypolicies
    singular: clusteregressgatewaypolicy
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.destinationCIDRs
      name: Destinations
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: >-
          Pods of any namespace reach some outside networks through gateways, or not at
          all.
        properties:
          spec:
            description: The selected pods reach these destinations through a gateway, or not at all.
            properties:
              addresses:
                description: "Addresses that the gateways share, one per family. One gateway at a time has them. Left out: each has its own."
                items:
                  type: string
                type: array
              checks:
                description: >-
                  TCP ports within the outside networks. A gateway that reaches none of them is
                  used only where no other one is left.
                items:
                  type: string
                type: array
              destinationCIDRs:
                description: Outside networks. Pods, services and nodes of the mesh are never included.
                items:
                  type: string
                minItems: 1
                type: array
              excludedCIDRs:
                description: Parts of these networks that are excluded.
                items:
                  type: string
                type: array
              gateways:
                description: Gateways in order of preference. The first one that is alive is used.
                items:
                  description: One gateway by its name, or several by their labels.
                  properties:
                    addresses:
                      description: "Addresses of the node that outgoing packets get as their source, at most one per family. Left out: the address of the device by which they leave."
                      items:
                        type: string
                      type: array
                    cluster:
                      description: "Cluster of the nodes; left out: the one in which the policy stands."
                      type: string
                    interface:
                      description: >-
                        A network device of each of the nodes. Outgoing packets get its first address
                        as their source, by whatever device they leave.
                      type: string
                    node:
                      description: Name of the node.
                      type: string
                    nodeSelector:
                      description: Labels of the nodes; they are used in the order of their names.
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
                    pool:
                      description: The EgressIPPool that gives each of the nodes its own address.
                      type: string
                  type: object
                minItems: 1
                type: array
              selectors:
                description: "Pods of a policy for the whole cluster: those that any of these selects."
                items:
                  description: Pods of some namespaces.
                  properties:
                    identities:
                      description: Their identities; empty = all.
                      items:
                        minimum: 0
                        type: integer
                      type: array
                    namespaceSelector:
                      description: "Labels of their namespaces; left out: all namespaces."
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
                    nodeSelector:
                      description: "Labels of the nodes on which they run; left out: all nodes."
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
                    podSelector:
                      description: Their labels, or their namespace as `io.kubernetes.pod.namespace`.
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
              spread:
                description: >-
                  Each node chooses its own gateway among them, instead of all using the first
                  one.
                type: boolean
            required:
            - destinationCIDRs
            - gateways
            - selectors
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
