# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusterconnections.clustermesh.io
spec:
  group: clustermesh.io
  names:
    kind: ClusterConnection
    listKind: ClusterConnectionList
    plural: clusterconnections
    singular: clusterconnection
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=="Accepted")].status
      name: Accepted
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          Another cluster whose pods and services this one uses. Its name is that
          cluster's.
        properties:
          spec:
            description: Facts about the other cluster, and how both recognise each other.
            properties:
              acceptedPodCIDRs:
                description: >-
                  Its IPv4 pods keep their real addresses within these ranges, unless those are
                  in use here. All others are mapped.
                items:
                  type: string
                maxItems: 16
                type: array
              allowOverlap:
                description: Pods of both clusters may have the same IPv4 range.
                type: boolean
              ca:
                description: Certificate of the other cluster's CA, PEM.
                type: string
              certificate:
                description: Certificate that the other cluster gave to this one, PEM.
                type: string
              clusterID:
                description: ID of the other cluster.
                format: int64
                maximum: 511
                minimum: 1
                type: integer
              endpoints:
                description: "`https://HOST:PORT` of its servers. Empty with `relay`: it dials in."
                items:
                  type: string
                maxItems: 16
                type: array
              podCIDRs:
                description: Pod CIDRs of the other cluster.
                items:
                  type: string
                maxItems: 16
                minItems: 1
                type: array
              relay:
                description: The clusters meet at an entry point, and the servers relay.
                type: boolean
              via:
                description: Both clusters only dial out, and meet at these other peers, separated by commas.
                type: string
            required:
            - clusterID
            - podCIDRs
            - endpoints
            - ca
            - certificate
            type: object
          status:
            description: Written by the controller.
            properties:
              conditions:
                description: >-
                  Accepted says whether the object is in force, Ready whether the clusters are
                  connected.
                items:
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: The cause, for people.
                      type: string
                    observedGeneration:
                      description: The generation that it is about.
                      format: int64
                      type: integer
                    reason:
                      description: The cause, in one word.
                      type: string
                    status:
                      description: Whether it holds.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Accepted or Ready.
                      type: string
                  required:
                  - type
                  - status
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      status: {}
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=="Accepted")].status
      name: Accepted
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: >-
          Another cluster whose pods and services this one uses. Its name is that
          cluster's.
        properties:
          spec:
            description: Facts about the other cluster, and how both recognise each other.
            properties:
              acceptedPodCIDRs:
                description: >-
                  Its IPv4 pods keep their real addresses within these ranges, unless those are
                  in use here. All others are mapped.
                items:
                  type: string
                maxItems: 16
                type: array
              allowOverlap:
                description: Pods of both clusters may have the same IPv4 range.
                type: boolean
              ca:
                description: Certificate of the other cluster's CA, PEM.
                type: string
              certificate:
                description: Certificate that the other cluster gave to this one, PEM.
                type: string
              clusterID:
                description: ID of the other cluster.
                format: int64
                maximum: 511
                minimum: 1
                type: integer
              endpoints:
                description: "`https://HOST:PORT` of its servers. Empty with `relay`: it dials in."
                items:
                  type: string
                maxItems: 16
                type: array
              podCIDRs:
                description: Pod CIDRs of the other cluster.
                items:
                  type: string
                maxItems: 16
                minItems: 1
                type: array
              relay:
                description: The clusters meet at an entry point, and the servers relay.
                type: boolean
              via:
                description: Both clusters only dial out, and meet at these other peers, separated by commas.
                type: string
            required:
            - clusterID
            - podCIDRs
            - endpoints
            - ca
            - certificate
            type: object
          status:
            description: Written by the controller.
            properties:
              conditions:
                description: >-
                  Accepted says whether the object is in force, Ready whether the clusters are
                  connected.
                items:
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: The cause, for people.
                      type: string
                    observedGeneration:
                      description: The generation that it is about.
                      format: int64
                      type: integer
                    reason:
                      description: The cause, in one word.
                      type: string
                    status:
                      description: Whether it holds.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Accepted or Ready.
                      type: string
                  required:
                  - type
                  - status
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
            type: object
        required:
        - spec
        type: object
    served: true
    storage: false
    subresources:
      status: {}
