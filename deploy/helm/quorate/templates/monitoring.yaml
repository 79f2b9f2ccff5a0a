{{- /* The chart's directory `monitoring` is a link to deploy/monitoring, which `helm package` resolves. */}}
{{- $missing := "the chart lacks the files of deploy/monitoring: install it from a whole checkout, or from `helm package`" }}
{{- $cluster := print .Release.Namespace "/" (include "quorate.fullname" .) }}

{{- with and .Values.metrics.podMonitor.enabled .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "quorate.metadata" (dict "root" $ "namespace" .namespace "labels" .additionalLabels) | nindent 2 }}
spec:
  namespaceSelector:
    matchNames: [{{ quote $.Release.Namespace }}]
  selector:
    matchLabels: {{- include "quorate.memberSelector" $ | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .interval }}
      scrapeTimeout: {{ .scrapeTimeout }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate}
        - {action: replace, targetLabel: cluster, replacement: {{ quote $cluster }}}
        # A pod's address changes with each restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        {{- with .relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}

{{- with and .Values.metrics.prometheusRule.enabled .Values.metrics.prometheusRule }}
{{- $alerts := $.Files.Get "monitoring/alerts.yml" | required $missing }}
{{- /* Each release alerts on its own targets, so that several releases raise no alert twice. */}}
{{- if $.Values.metrics.podMonitor.enabled }}
  {{- $alerts = replace `job=~".*quorate.*"` (printf `job="quorate", cluster=%q` $cluster) $alerts }}
  {{- $alerts = regexReplaceAll `expr: quorate:[\w:]+` $alerts (printf "${0}{cluster=%q}" $cluster) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "quorate.metadata" (dict "root" $ "namespace" .namespace "labels" .additionalLabels) | nindent 2 }}
spec:
  groups:
    {{- toYaml (fromYaml $alerts).groups | nindent 4 }}
    {{- with .rules }}
    - name: additional
      rules: {{- tpl (toYaml .) $ | nindent 8 }}
    {{- end }}
{{- end }}

{{- with and .Values.metrics.dashboards.enabled .Values.metrics.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "quorate.metadata" (dict "root" $ "suffix" "-dashboards" "namespace" .namespace "labels" .additionalLabels) | nindent 2 }}
data:
  quorate-cluster.json: {{ $.Files.Get "monitoring/dashboards/cluster.json" | required $missing | toJson }}
{{- end }}
