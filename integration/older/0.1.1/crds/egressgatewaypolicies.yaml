# Helm installs this only where it is missing, and never changes or deletes it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: egressgatewaypolicies.clustermesh.io
spec:
  group: clustermesh.io
  scope: Namespaced
  names:
    kind: EgressGatewayPolicy
    listKind: EgressGatewayPolicyList
    plural: egressgatewaypolicies
    singular: egressgatewaypolicy
  versions:
    - name: v1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Destinations, type: string, jsonPath: .spec.destinationCIDRs}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: Pods of this namespace reach some outside networks through gateways, or not at all.
          required: [spec]
          properties:
            spec:
              type: object
              # No field takes unknown ones: an object that is nested too deeply would keep the controller from reading any.
              required: [destinationCIDRs, gateways]
              properties:
                podSelector:
                  type: object
                  description: Labels of the pods; left out, all of the namespace.
                  properties:
                    matchLabels:
                      type: object
                      additionalProperties: {type: string}
                    matchExpressions:
                      type: array
                      items:
                        type: object
                        required: [key, operator]
                        properties:
                          key: {type: string}
                          operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                          values:
                            type: array
                            items: {type: string}
                destinationCIDRs:
                  type: array
                  minItems: 1
                  items: {type: string}
                  description: The outside networks.
                excludedCIDRs:
                  type: array
                  items: {type: string}
                  description: Parts of them that are not meant.
                gateways:
                  type: array
                  minItems: 1
                  description: In order of preference.
                  items:
                    type: object
                    required: [node]
                    properties:
                      node:
                        type: string
                        description: A node that the Namespace's annotation clustermesh.io/egress-gateways names.
                      pool:
                        type: string
                        description: An EgressIPPool that its annotation clustermesh.io/egress-pools names; left out, the node's address.
                      # The controller refuses the operators' fields with an event. Dropping them here would change the meaning.
                      addresses: {type: array, items: {type: string}, description: For operators only.}
                      cluster: {type: string, description: For operators only.}
                      interface: {type: string, description: For operators only.}
                      nodeSelector: {type: object, description: For operators only.}
                spread:
                  type: boolean
                  description: Each node chooses among all good gateways, not the first one.
                addresses: {type: array, items: {type: string}, description: For operators only.}
                checks: {type: array, items: {type: string}, description: For operators only.}
