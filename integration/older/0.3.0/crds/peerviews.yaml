# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: peerviews.clustermesh.io
spec:
  group: clustermesh.io
  names:
    kind: PeerView
    listKind: PeerViewList
    plural: peerviews
    singular: peerview
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.namespaces
      name: Namespaces
      type: string
    - jsonPath: .spec.kinds
      name: Kinds
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: Restricts which records of this cluster the peer of this name can read.
        properties:
          spec:
            description: >-
              The part of this cluster's shared records that another cluster may see. The
              manifest is named after that cluster. A field that is left out limits nothing; an
              empty list lets nothing through.
            properties:
              kinds:
                description: >-
                  Kinds of records. Machines are always visible, because without them the other
                  cluster accepts no address.
                items:
                  description: Kinds of records that clusters exchange.
                  enum:
                  - nodes
                  - ip
                  - identities
                  - services
                  - endpointslices
                  type: string
                nullable: true
                type: array
              namespaces:
                description: Namespaces of identities, addresses, services and endpoints. Machines have none.
                items:
                  type: string
                nullable: true
                type: array
              selector:
                additionalProperties:
                  type: string
                description: Labels that a Workload or Service must have, all of them.
                nullable: true
                type: object
            type: object
            x-kubernetes-validations:
            - message: "without kinds the peer would see all: write [] for none, or delete the PeerView and create it again"
              rule: has(self.kinds) || !has(oldSelf.kinds)
            - message: "without namespaces the peer would see all: write [] for none, or delete the PeerView and create it again"
              rule: has(self.namespaces) || !has(oldSelf.namespaces)
            - message: "without selector the peer would see all: write {} for any labels, or delete the PeerView and create it again"
              rule: has(self.selector) || !has(oldSelf.selector)
        required:
        - spec
        type: object
    served: true
    storage: true
