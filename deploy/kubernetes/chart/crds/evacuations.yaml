# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: evacuations.clustermesh.io
spec:
  group: clustermesh.io
  names:
    kind: Evacuation
    listKind: EvacuationList
    plural: evacuations
    singular: evacuation
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: >-
          Moves new connections away from the cluster of this name, for as long as the
          object exists.
        properties:
          spec:
            description: >-
              Sends new connections to other clusters than the one that the manifest is named
              after.
            properties:
              drainSeconds:
                description: "Established TCP connections to the cluster are reset, spread over this time, 0 to 3600. Left out: they stay."
                minimum: 0
                type: integer
              namespaces:
                description: "Only the Services of these namespaces move, at most 64. Left out: all do."
                items:
                  type: string
                type: array
              percent:
                description: "The share of the cluster's new connections that goes elsewhere, 1 to 100. Left out: 100."
                maximum: 255
                minimum: 0
                type: integer
            type: object
        required: []
        type: object
    served: true
    storage: true
