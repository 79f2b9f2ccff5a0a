{{- if .Values.serviceAccount.create }}
{{- $name := include "quorate.serviceAccount" . }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "quorate.metadata" (dict "root" . "name" $name "annotations" .Values.serviceAccount.annotations) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
