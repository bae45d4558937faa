{{- /*
Another name or id makes another cluster, which begins with an empty store. An upgrade must not do that by the way: Helm takes the
chart's own values where `--set` names others than before. Only Helm reads this file. The server has never run as `default`.
*/ -}}
{{- if .Release.IsUpgrade }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace "clustermesh-config" }}
{{- $known := printf "%s with id %s" .data.name .data.id }}
{{- $wanted := printf "%s with id %s" $.Values.cluster.name (toString $.Values.cluster.id) }}
{{- /* Values that the server has refused may be corrected. */ -}}
{{- $record := default dict (lookup "v1" "ConfigMap" $.Release.Namespace "clustermesh-ca").data }}
{{- $stored := printf "%v with id %v" $record.name $record.id }}
{{- $isReturn := eq $stored $wanted }}
{{- if not $record.name }}
{{- range (lookup "v1" "Node" "" "").items }}
{{- $name := dig "labels" "clustermesh.io/server" "" .metadata }}
{{- $id := dig "annotations" "clustermesh.io/server-cluster-id" "" .metadata }}
{{- $isReturn = or $isReturn (eq (printf "%s with id %s" $name $id) $wanted) }}
{{- end }}
{{- end }}
{{- if and (ne $known $wanted) (not $isReturn) (ne .data.name "default") }}
{{- fail (printf "this is cluster %s, and the upgrade would make it %s, with an empty store. Name all values again, or use --reset-then-reuse-values. To rename it, see docs/install/kubernetes.md" $known $wanted) }}
{{- end }}
{{- end }}
{{- end }}
