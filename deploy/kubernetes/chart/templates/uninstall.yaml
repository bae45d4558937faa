{{- if .Values.uninstall }}
{{- if not .Values.connector.enabled }}
# The other DaemonSets then name a node that does not exist. So their pods end, even if nothing prunes objects.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: clustermesh-uninstall
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-uninstall
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-uninstall
  updateStrategy:
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-uninstall
        {{- if .Values.podLabels }}
        {{- .Values.podLabels | toYaml | nindent 8 }}
        {{- end }}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: clustermesh-node
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: Default
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      nodeSelector: {{ .Values.node.nodeSelector | toJson }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
        # It waits for the pods that use the node's programs and maps.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchExpressions:
                  - key: app.kubernetes.io/name
                    operator: In
                    values: [clustermesh-access, clustermesh-node, clustermesh-forwarder, clustermesh-proxy, clustermesh-resolver, clustermesh-runtime, clustermesh-wireguard]
      tolerations: {{ .Values.node.tolerations | toJson }}
      securityContext:
        seLinuxOptions: {{ .Values.seLinuxOptions | toJson }}
      initContainers:
        - name: clean
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, clean-node]
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ .Values.initResources | toJson }}
          securityContext:
            privileged: true
          volumeMounts:
            - {name: state, mountPath: /var/lib/clustermesh/node}
            - {name: run, mountPath: /run/clustermesh}
            - {name: netns, mountPath: /var/run/netns, mountPropagation: HostToContainer}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            - {name: cgroup, mountPath: /host/cgroup}
            - {name: bpffs, mountPath: /sys/fs/bpf, mountPropagation: HostToContainer}
      containers:
        # A ready pod means a clean node.
        - name: done
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, pause]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources: {{ .Values.sidecarResources | toJson }}
      volumes:
        - name: state
          hostPath: {path: /var/lib/clustermesh/node, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/clustermesh, type: DirectoryOrCreate}
        - name: netns
          hostPath: {path: /var/run/netns, type: DirectoryOrCreate}
        - name: cni-conf
          hostPath: {path: {{ .Values.cni.confPath | quote }}, type: DirectoryOrCreate}
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        - name: bpffs
          hostPath: {path: /sys/fs/bpf, type: DirectoryOrCreate}
{{- end }}
{{- end }}
