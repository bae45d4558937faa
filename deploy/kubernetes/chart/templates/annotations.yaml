# kubectl rejects the commonest mistakes in a Service's annotations at once. The controller finds the others, and keeps the previous
# annotations. A value that is there already blocks no other edit.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: clustermesh-services
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [services]
  variables:
    - name: now
      expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
    - name: before
      expression: "oldObject != null && has(oldObject.metadata.annotations) ? oldObject.metadata.annotations : {}"
    - name: changed
      expression: variables.now.filter(key, !(key in variables.before) || variables.before[key] != variables.now[key])
  validations:
    - expression: >-
        ['service.cilium.io/global', 'service.cilium.io/shared', 'clustermesh.io/nat46x64'].all(key,
        !(key in variables.changed) || variables.now[key].lowerAscii() in ['true', 'false'])
      message: the annotations service.cilium.io/global, service.cilium.io/shared and clustermesh.io/nat46x64 must be "true" or "false"
    - expression: >-
        !('service.cilium.io/affinity' in variables.changed)
        || variables.now['service.cilium.io/affinity'].lowerAscii() in ['local', 'remote', 'none']
      message: the annotation service.cilium.io/affinity must be "local", "remote" or "none"
    - expression: >-
        !('service.cilium.io/affinity' in variables.changed || 'clustermesh.io/clusters' in variables.changed)
        || !('service.cilium.io/affinity' in variables.now && 'clustermesh.io/clusters' in variables.now)
        || variables.now['service.cilium.io/affinity'].lowerAscii() == 'none'
        || !variables.now['clustermesh.io/clusters'].matches(r'"(order|weights|active|nearest)"\s*:\s*([\[{]\s*"|"|true)')
      message: the annotation clustermesh.io/clusters takes the place of service.cilium.io/affinity; remove that in the same command
    - expression: >-
        !('clustermesh.io/clusters' in variables.changed)
        || !variables.now['clustermesh.io/clusters'].matches(r'":\s*(-|[0-9]+\.)')
      message: the numbers in the annotation clustermesh.io/clusters must be whole, and not negative
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: clustermesh-services
spec:
  policyName: clustermesh-services
  validationActions: [Deny]
