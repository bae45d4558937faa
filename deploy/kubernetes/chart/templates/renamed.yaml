{{- /*
Another name or id makes another cluster, which begins with an empty store. An upgrade must not do that by the way: Helm takes the
chart's own values where `--set` names others than before. Only Helm reads this file. The server has never run as `default`.
*/ -}}
{{- if .Release.IsUpgrade }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace "clustermesh-config" }}
{{- $known := printf "%s with id %s" .data.name .data.id }}
{{- $wanted := printf "%s with id %s" $.Values.cluster.name (toString $.Values.cluster.id) }}
{{- if and (ne $known $wanted) (ne .data.name "default") }}
{{- fail (printf "this is cluster %s, and the upgrade would make it %s, with an empty store. Name all values again, or use --reset-then-reuse-values. To rename it, see docs/install/kubernetes.md" $known $wanted) }}
{{- end }}
{{- end }}
{{- end }}
