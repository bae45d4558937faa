# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serviceimportpolicies.clustermesh.io
spec:
  group: clustermesh.io
  names:
    kind: ServiceImportPolicy
    listKind: ServiceImportPolicyList
    plural: serviceimportpolicies
    singular: serviceimportpolicy
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.clusters
      name: Clusters
      type: string
    - jsonPath: .spec.services
      name: Services
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: Names the peers that may back the Services of its namespace.
        properties:
          spec:
            description: >-
              Once a namespace has a policy, a peer backs only the Services that a policy
              allows it.
            properties:
              clusters:
                description: Names of the peers. This cluster needs no entry.
                items:
                  type: string
                type: array
              ownGroup:
                description: Also names all members of this cluster's group in the roster.
                type: boolean
              services:
                description: Names of the Services that they may back, or `*` for all.
                items:
                  type: string
                type: array
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
