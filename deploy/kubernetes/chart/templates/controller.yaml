apiVersion: apps/v1
kind: Deployment
metadata:
  name: clustermesh-controller
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-controller
spec:
  # One of them works, the other takes over.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-controller
        {{- if .Values.podLabels }}
        {{- .Values.podLabels | toYaml | nindent 8 }}
        {{- end }}
      {{- if not .Values.cloud.provider }}
      annotations: {{ .Values.podAnnotations | toJson }}
      {{- end }}
      {{- if .Values.cloud.provider }}
      annotations:
        clustermesh.io/settings: {{ .Values.server.config | quote }}
        {{- if .Values.podAnnotations }}
        {{- .Values.podAnnotations | toYaml | nindent 8 }}
        {{- end }}
      {{- end }}
    spec:
      serviceAccountName: clustermesh-controller
      # No pod gets a network before the controller has told the mesh of it.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: clustermesh-controller}}
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      nodeSelector: {{ .Values.controller.nodeSelector | toJson }}
      tolerations: {{ include "clustermesh.serverTolerations" .Values.controller.tolerations }}
      containers:
        - name: controller
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, controller]
          args:
            - --cluster={{ .Values.cluster.name }}
            - --port={{ .Values.server.port }}
            - --services={{ .Values.services }}
            {{- if .Values.configureCoreDNS }}
            - --configure-coredns
            {{- if .Values.uninstall }}
            - --restore-coredns
            {{- end }}
            {{- end }}
            - --update-crds
            - --admin=127.0.0.1:19966
            {{- if .Values.ciliumCRDs }}
            - --cilium-crds
            {{- end }}
            - --ready-socket=/run/clustermesh-controller/ready.sock
            {{- if .Values.cluster.exportableRanges }}
            - --export-hosts
            {{- end }}
            {{- if .Values.connector.enabled }}
            - --connectors
            {{- end }}
            {{- if not .Values.cni.chaining }}
            {{- if not .Values.connector.enabled }}
            - --clear-network-unavailable
            {{- end }}
            {{- end }}
            {{- if .Values.gateway.enabled }}
            - --gateways={{ .Values.gateway.exposure }}
            {{- end }}
            {{- if or .Values.proxy.enabled .Values.gateway.enabled }}
            - --proxy
            {{- end }}
            {{- if .Values.runtime.enabled }}
            - --tracing-policies
            {{- end }}
            {{- if .Values.loadBalancer.classes }}
            - --load-balancer-classes={{ .Values.loadBalancer.classes }}
            {{- end }}
            {{- if .Values.loadBalancer.requireClass }}
            - --require-load-balancer-class
            {{- end }}
            {{- if .Values.loadBalancer.metallbNamespace }}
            - --metallb-namespace={{ .Values.loadBalancer.metallbNamespace }}
            {{- end }}
            {{- if .Values.loadBalancer.ciliumNamespace }}
            - --cilium-namespace={{ .Values.loadBalancer.ciliumNamespace }}
            {{- end }}
            {{- if .Values.kubeProxyReplacement }}
            - --replace-kube-proxy=true
            {{- end }}
            {{- if .Values.cloud.provider }}
            - --cloud-pod-cidr={{ .Values.cluster.podCIDR }}
            {{- end }}
          {{- if .Values.cloud.credentialsSecret }}
          envFrom: [{secretRef: {name: {{ .Values.cloud.credentialsSecret | quote }} }}]
          {{- end }}
          env:
            {{- if .Values.logLevel }}
            - {name: CLUSTERMESH_LOG_LEVEL, value: {{ .Values.logLevel | quote }} }
            {{- end }}
            {{- if .Values.cni.chaining }}
            - {name: SET_NETWORK_UNAVAILABLE, value: "true"}
            {{- end }}
            {{- if .Values.entryPoint.type }}
            - {name: KEEP_ENTRY_POINT, value: "true"}
            {{- end }}
            {{- if .Values.identityLabels }}
            - name: IDENTITY_LABELS
              value: {{ .Values.identityLabels | quote }}
            {{- end }}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Its own lines say what fails.
            - name: CLUSTERMESH_LOG
              value: info,kube_client=off
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.cloud.provider }}
            - name: CLOUD
              value: {{ .Values.cloud | toJson | quote }}
            # For its keys https_proxy and no_proxy. In a `value`, the kubelet would expand the `$` of a password.
            - name: SERVER_CONFIG
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['clustermesh.io/settings']"}}
            {{- end }}
            {{- if .Values.cloud.workloadIdentityProvider }}
            - name: GCP_WORKLOAD_IDENTITY_PROVIDER
              value: {{ .Values.cloud.workloadIdentityProvider | quote }}
            - name: GCP_FEDERATED_TOKEN_FILE
              value: /var/run/secrets/gcp/token
            {{- end }}
            {{- if .Values.cloud.clientID }}
            # Azure's webhook would set these, but its pod has no address before the controller runs.
            - name: AZURE_CLIENT_ID
              value: {{ .Values.cloud.clientID | quote }}
            {{- if .Values.cloud.tenantID }}
            - name: AZURE_TENANT_ID
              value: {{ .Values.cloud.tenantID | quote }}
            - name: AZURE_FEDERATED_TOKEN_FILE
              value: /var/run/secrets/azure/token
            {{- end }}
            {{- end }}
            {{- if .Values.kubernetes.host }}
            - name: KUBERNETES_SERVICE_HOST
              value: {{ .Values.kubernetes.host | quote }}
            - name: KUBERNETES_SERVICE_PORT
              value: {{ .Values.kubernetes.port | quote }}
            {{- end }}
            {{- if or .Values.prometheus.enabled .Values.prometheus.serviceMonitor.enabled }}
            - name: METRICS_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- end }}
          # Two controllers may share a node, and so its ports.
          startupProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, --live, /run/clustermesh-controller/ready.sock]}
            periodSeconds: 1
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
            failureThreshold: {{ .Values.probes.startupSeconds | toJson }}
          readinessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, /run/clustermesh-controller/ready.sock]}
            periodSeconds: 5
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
          livenessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, --live, /run/clustermesh-controller/ready.sock]}
            periodSeconds: 60
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
            failureThreshold: {{ .Values.probes.livenessMinutes | default 10 }}
          resources: {{ .Values.controller.resources | toJson }}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-controller}
            {{- if .Values.cloud.clientID }}
            - {name: azure, mountPath: /var/run/secrets/azure, readOnly: true}
            {{- end }}
            {{- if .Values.cloud.workloadIdentityProvider }}
            - {name: gcp, mountPath: /var/run/secrets/gcp, readOnly: true}
            {{- end }}
            {{- if .Values.cloud.caConfigMap }}
            - {name: cloud-ca, mountPath: /etc/clustermesh/cloud, readOnly: true}
            {{- end }}
      volumes:
        - name: run
          emptyDir: {medium: Memory}
        {{- if .Values.cloud.clientID }}
        - name: azure
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: "api://AzureADTokenExchange"}
        {{- end }}
        {{- if .Values.cloud.workloadIdentityProvider }}
        - name: gcp
          projected:
            sources:
              - serviceAccountToken:
                  path: token
                  audience: https://iam.googleapis.com/{{ .Values.cloud.workloadIdentityProvider }}
        {{- end }}
        {{- if .Values.cloud.caConfigMap }}
        - name: cloud-ca
          configMap: {name: {{ .Values.cloud.caConfigMap | quote }} }
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: clustermesh-controller
  namespace: {{ .Release.Namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-controller
