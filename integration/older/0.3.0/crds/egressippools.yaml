# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: egressippools.clustermesh.io
spec:
  group: clustermesh.io
  names:
    kind: EgressIPPool
    listKind: EgressIPPoolList
    plural: egressippools
    singular: egressippool
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cidrs
      name: CIDRs
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: Egress IPs. Each gateway that names the pool gets its own address from it.
        properties:
          spec:
            description: Addresses for egress gateways.
            properties:
              cidrs:
                description: Ranges that nobody else uses.
                items:
                  type: string
                minItems: 1
                type: array
            required:
            - cidrs
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
