{{- $name := include "quorate.passwordSecret" . }}
{{- if and $name (not .Values.auth.rbac.existingSecret) }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "etcd-root-password" "" }}
{{- $password := .Values.auth.rbac.rootPassword | b64enc | default $kept }}
{{- $hasData := or (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name)) (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- if and $hasData (not $password) }}
  {{- fail (printf "%s has data already, so a generated password would not apply: set auth.rbac.rootPassword or auth.rbac.existingSecret to root's password, or auth.rbac.create=false if it has no users" $name) }}
{{- end }}
# It outlives the release, as the volumes and backups with its hash do.
apiVersion: v1
kind: Secret
metadata: {{- include "quorate.metadata" (dict "root" . "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
type: Opaque
data:
  etcd-root-password: {{ $password | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
