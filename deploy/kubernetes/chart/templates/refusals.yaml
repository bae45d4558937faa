{{- if .Values.cloud.provider }}
{{- if .Values.cni.chaining }}
{{- fail "cloud.provider does not work with cni.chaining, where the first plugin gives pods their addresses. Turn one of them off" }}
{{- end }}
{{- if .Values.machines.enabled }}
{{- fail "cloud.provider does not work with machines.enabled, because the cloud has no route to the pod CIDRs of VMs. Turn one of them off" }}
{{- end }}
{{- if eq .Values.node.routing "tunnel" "srv6" }}
{{- fail "cloud.provider needs direct routing. Leave node.routing empty" }}
{{- end }}
{{- if eq .Values.loadBalancer.mode "dsr" "hybrid" }}
{{- fail "cloud.provider does not work with direct server return, whose replies the cloud drops. Set loadBalancer.mode=snat" }}
{{- end }}
{{- if .Values.bpf.lbModeAnnotation }}
{{- fail "cloud.provider does not work with direct server return, whose replies the cloud drops. Set bpf.lbModeAnnotation=false" }}
{{- end }}
{{- if contains ":" .Values.cluster.podCIDR }}
{{- fail "cloud.provider is IPv4 only. Set cluster.podCIDR to one IPv4 range" }}
{{- end }}
{{- end }}
{{- if .Values.cni.chaining }}
{{- if eq .Values.node.routing "direct" "srv6" }}
{{- fail "with cni.chaining, the first plugin routes between the nodes. Leave node.routing empty" }}
{{- end }}
{{- if .Values.kubeProxyReplacement }}
{{- fail "kubeProxyReplacement does not work with cni.chaining. Turn one of them off" }}
{{- end }}
{{- if .Values.nat46x64Gateway.enabled }}
{{- fail "nat46x64Gateway.enabled does not work with cni.chaining, where the first plugin delivers to pods. Turn one of them off" }}
{{- end }}
{{- if .Values.node.removeCNI }}
{{- fail "node.removeCNI does not work with cni.chaining. Remove Clustermesh with `clustermesh uninstall`: docs/guides/cni-chaining.md" }}
{{- end }}
{{- end }}
{{- if .Values.nat46x64Gateway.enabled }}
{{- if eq .Values.node.routing "srv6" }}
{{- fail "nat46x64Gateway.enabled does not work with node.routing=srv6. Turn it off, or choose another routing mode" }}
{{- end }}
{{- end }}
{{- if .Values.nat46x64Gateway.dns64 }}
{{- if not .Values.nat46x64Gateway.enabled }}
{{- fail "nat46x64Gateway.dns64 needs nat46x64Gateway.enabled, or nothing translates the addresses in its answers" }}
{{- end }}
{{- end }}
{{- if eq (toString .Values.server.port) (toString .Values.server.peerPort) (toString .Values.machines.port) "19962" }}
{{- fail "server.port must differ from server.peerPort, machines.port and the metrics port 19962. The server listens on all of them" }}
{{- end }}
{{- if eq (toString .Values.server.peerPort) (toString .Values.machines.port) "19962" }}
{{- fail "server.peerPort must differ from machines.port and the metrics port 19962. The server listens on all of them" }}
{{- end }}
{{- if eq (toString .Values.machines.port) "19962" }}
{{- fail "machines.port must differ from the metrics port 19962. The server listens on both" }}
{{- end }}
{{- if or .Values.entryPoint.type .Values.entryPoint.address }}
{{- if eq (toString .Values.entryPoint.targetPort) (toString .Values.server.port) (toString .Values.server.peerPort) (toString .Values.machines.port) "19962" }}
{{- fail "entryPoint.targetPort must differ from server.port, server.peerPort, machines.port and the metrics port 19962. The server listens on all of them" }}
{{- end }}
{{- end }}
{{- if eq .Values.entryPoint.type "ClusterIP" }}
{{- if not .Values.entryPoint.address }}
{{- fail "other clusters cannot reach a ClusterIP. Set entryPoint.address to the HOST:PORT that leads to it" }}
{{- end }}
{{- end }}
{{- if eq .Values.entryPoint.type "" "NodePort" "ClusterIP" }}
{{- if .Values.entryPoint.loadBalancerSourceRanges }}
{{- fail "entryPoint.loadBalancerSourceRanges needs entryPoint.type=LoadBalancer. Use a firewall otherwise" }}
{{- end }}
{{- end }}
{{- if .Values.node.removeCNI }}
{{- if .Values.node.updateStrategy }}
{{- if eq (toString .Values.node.updateStrategy.type) "OnDelete" }}
{{- fail "node.removeCNI must reach all agents, so it needs node.updateStrategy.type=RollingUpdate" }}
{{- end }}
{{- end }}
{{- end }}
{{- if eq .Values.sharedCA.secret "clustermesh-ca" "clustermesh-peers" }}
{{- fail "sharedCA.secret names one of the chart's own Secrets. Choose another name" }}
{{- end }}
{{- if eq (toString .Values.enabled) "false" }}
{{- fail "enabled=false needs an umbrella chart whose dependency on this chart has that value as its condition" }}
{{- end }}
{{- if .Values.spiffe.csiDriverImage }}
{{- if not .Values.spiffe.csiRegistrarImage }}
{{- fail "spiffe.csiDriverImage needs spiffe.csiRegistrarImage" }}
{{- end }}
{{- end }}
