{{/* A member's settings, as maps from variables to values. */}}

{{- define "quorate.settings" -}}
{{- $client := include "quorate.scheme" .Values.auth.client }}
{{- $peer := include "quorate.scheme" .Values.auth.peer -}}
ETCD_NAME: $(MY_POD_NAME)
ETCD_DATA_DIR: /bitnami/etcd/data
ETCD_LISTEN_CLIENT_URLS: {{ $client }}://0.0.0.0:2379
ETCD_LISTEN_PEER_URLS: {{ $peer }}://0.0.0.0:2380
ETCD_LISTEN_METRICS_URLS: http://0.0.0.0:2381
ETCD_ADVERTISE_CLIENT_URLS: {{ $client }}://$(MY_POD_NAME).{{ include "quorate.domain" . }}:2379
ETCD_INITIAL_ADVERTISE_PEER_URLS: {{ $peer }}://$(MY_POD_NAME).{{ include "quorate.domain" . }}:2380
ETCD_INITIAL_CLUSTER_STATE: auto
ETCD_INITIAL_CLUSTER_TOKEN: {{ toJson .Values.initialClusterToken }}
ETCD_LOG_LEVEL: {{ .Values.logLevel }}
ETCD_QUOTA_BACKEND_BYTES: {{ toJson .Values.quotaBackendBytes }}
ETCD_MEMORY_LIMIT: {{ include "quorate.memoryLimit" . | quote }}
ETCD_AUTO_COMPACTION_MODE: {{ toJson .Values.autoCompactionMode }}
ETCD_AUTO_COMPACTION_RETENTION: {{ toJson .Values.autoCompactionRetention }}
{{- if include "quorate.passwordSecret" . }}
ETCD_ROOT_PASSWORD_FILE: /etc/quorate/root/password
{{- end }}
{{- if .Values.auth.rbac.resetPassword }}
ETCD_ROOT_PASSWORD_RESET: true
{{- end }}
{{ include "quorate.clientTlsSettings" . }}
{{ include "quorate.peerTlsSettings" . }}
{{ include "quorate.backupSettings" .Values.backup }}
{{- end }}

{{/*
Four fifths of the container's memory limit. Empty if a member could refuse to start with it: below 128 MiB, or beside settings that have
to fit it. A ConfigMap or a Secret may hold those, or a limit that this one would override.
*/}}
{{- define "quorate.memoryLimit" -}}
{{- $limit := dig "limits" "memory" "" (.Values.resources | default dict) | toString }}
{{- $unit := regexFind "[A-Za-z]*$" $limit }}
{{- $factors := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $bytes := mulf (trimSuffix $unit $limit | float64) (get $factors $unit | default 0) 0.8 | int64 }}
{{- $hasSizes := regexMatch "ETCD_(MAX_REQUEST|VALUE_CACHE)_BYTES" (toJson .Values.extraEnvVars) }}
{{- if and (ge $bytes 134217728) (not (or $hasSizes .Values.extraEnvVarsCM .Values.extraEnvVarsSecret)) }}
{{- $bytes }}
{{- end }}
{{- end }}

{{- define "quorate.clientTlsSettings" -}}
{{- $tls := .Values.auth.client }}
{{- if $tls.useAutoTLS }}
ETCD_AUTO_TLS: true
{{- else if $tls.secureTransport }}
ETCD_CERT_FILE: /etc/quorate/client/{{ and $tls.existingSecret $tls.certFilename | default "tls.crt" }}
ETCD_KEY_FILE: /etc/quorate/client/{{ and $tls.existingSecret $tls.certKeyFilename | default "tls.key" }}
{{- if $tls.enableAuthentication }}
ETCD_CLIENT_CERT_AUTH: true
{{- end }}
{{- if or $tls.enableAuthentication $tls.caFilename }}
ETCD_TRUSTED_CA_FILE: /etc/quorate/client/{{ and $tls.existingSecret $tls.caFilename | default "ca.crt" }}
{{- end }}
{{- end }}
{{- end }}

{{- define "quorate.peerTlsSettings" -}}
{{- $tls := .Values.auth.peer }}
{{- if $tls.useAutoTLS }}
ETCD_PEER_AUTO_TLS: true
{{- else if $tls.secureTransport }}
ETCD_PEER_CERT_FILE: /etc/quorate/peer/{{ and $tls.existingSecret $tls.certFilename | default "tls.crt" }}
ETCD_PEER_KEY_FILE: /etc/quorate/peer/{{ and $tls.existingSecret $tls.certKeyFilename | default "tls.key" }}
ETCD_PEER_TRUSTED_CA_FILE: /etc/quorate/peer/{{ and $tls.existingSecret $tls.caFilename | default "ca.crt" }}
ETCD_PEER_CLIENT_CERT_AUTH: true
# All members share one certificate, so it covers the first one's name. A client's certificate from the same CA does not.
ETCD_PEER_CERT_ALLOWED_HOSTNAME: {{ include "quorate.fullname" . }}-0.{{ include "quorate.domain" . }}
# Otherwise a restarted pod is refused until DNS has a name for its new address.
ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION: true
{{- end }}
{{- end }}

{{- define "quorate.backupSettings" -}}
{{- if .enabled }}
ETCD_BACKUP_STORE: {{ .store | default "/backups" | toJson }}
ETCD_BACKUP_SCHEDULE: {{ toJson .schedule }}
ETCD_BACKUP_KEEP: {{ toJson .keep }}
ETCD_BACKUP_CONTINUOUS: {{ .continuous | default "0s" | toJson }}
{{- if .keySecret }}
ETCD_BACKUP_KEY_FILE: /etc/quorate/backup/key
{{- end }}
{{- if .selfRestore }}
ETCD_RESTORE: auto
{{- end }}
{{- end }}
{{- end }}

{{/* Turns a map of settings into entries of `env`, without the empty ones. */}}
{{- define "quorate.env" -}}
{{- range $name, $value := . }}
{{- if not (has $value (list "" nil)) }}
- name: {{ $name }}
  {{- /* Helm reads numbers as floats, and would print a million as 1e+06. */}}
  value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
{{- end }}
{{- end }}
{{- end }}
