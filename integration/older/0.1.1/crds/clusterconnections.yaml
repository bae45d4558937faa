# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusterconnections.clustermesh.io
spec:
  group: clustermesh.io
  scope: Namespaced
  names:
    kind: ClusterConnection
    listKind: ClusterConnectionList
    plural: clusterconnections
    singular: clusterconnection
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].status'}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: Another cluster whose pods and services this one uses. Its name is that cluster's.
          required: [spec]
          properties:
            spec:
              type: object
              required: [clusterID, podCIDRs, endpoints, ca, certificate]
              properties:
                clusterID:
                  type: integer
                  format: int64
                  minimum: 1
                  maximum: 511
                  description: Number of the other cluster.
                podCIDRs:
                  type: array
                  minItems: 1
                  maxItems: 16
                  items: {type: string}
                  description: Ranges of the other cluster's pods.
                allowOverlap:
                  type: boolean
                  description: Pods of both clusters may have the same IPv4 range.
                endpoints:
                  type: array
                  minItems: 1
                  maxItems: 16
                  items: {type: string}
                  description: https://HOST:PORT of the other cluster's servers.
                ca:
                  type: string
                  description: Certificate of the other cluster's CA, PEM.
                certificate:
                  type: string
                  description: Certificate that the other cluster gave to this one, PEM.
            status:
              type: object
              properties:
                conditions:
                  type: array
                  description: Accepted tells whether the object is in force, Ready whether the clusters are in touch.
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: {type: string}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string}
                      message: {type: string}
                      observedGeneration: {type: integer, format: int64}
                      lastTransitionTime: {type: string, format: date-time}
