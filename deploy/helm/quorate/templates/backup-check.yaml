{{- $check := .Values.backup.check | default dict }}
{{- /*
The check fails in the very cases that call for a restore. Argo CD runs the Job of a restore or an export only if all objects are
healthy, which a CronJob is neither after a failure nor while it is suspended.
*/}}
{{- if and $check.schedule (not (include "quorate.restoreSource" .)) (not .Values.exportToEtcd) }}
{{- $args := list "backup" "check" (.Values.backup.store | default "/backups") (and $check.maxAge (print "--max-age=" $check.maxAge)) }}
{{- /* A CronJob's name has at most 52 characters. */}}
{{- $name := print (include "quorate.fullname" . | trunc 46 | trimSuffix "-") "-check" }}
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "quorate.metadata" (dict "root" . "name" $name) | nindent 2 }}
spec:
  schedule: {{ quote $check.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      # A check that cannot start has to fail, or it would hold back all later ones in silence.
      activeDeadlineSeconds: {{ $check.timeoutSeconds | default 3600 | int }}
      template:
        metadata: {{- include "quorate.hookPodMetadata" (dict "root" . "component" "backup-check") | nindent 10 }}
        spec: {{- include "quorate.backupReader" (dict "root" . "name" "check" "args" $args) | nindent 10 }}
{{- end }}
