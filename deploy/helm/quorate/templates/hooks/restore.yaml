{{- /*
Restores the first member's volume as a cluster of one. That is atomic, and leaves the other volumes alone until the new cluster serves.

No member runs while the values ask for a restore, so they cannot be forgotten in a serving release. A rollback does not run this hook.
The Job stays, for its log and as the record that the restore is done.
*/}}
{{- if and (include "quorate.restoreSource" .) (not (include "quorate.isRestored" .)) }}
{{- $first := print (include "quorate.fullname" .) "-0" }}
{{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation" }}
{{- $_ := set $hook "checksum/restore" (include "quorate.restoreChecksum" .) }}
{{- $labels := dict "app.kubernetes.io/component" "restore" }}
{{- $args := list "restore" "$(RESTORE_SOURCE)" (include "quorate.restoreFlag" .) "--data-dir=/bitnami/etcd/data" }}
{{- /* Another release's backup must not claim that release's place. The restore replaces the volume's own cluster in any case. */}}
{{- if not .Values.restore.from }}{{ $args = append $args "--rejoin" }}{{ end }}
{{- $args = concat $args (list (print "--name=" $first) (print "--initial-cluster=" (include "quorate.initialCluster" .))) }}
{{- $other := and .Values.restore.from .Values.restore }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "-restore" "labels" $labels "annotations" $hook) | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata: {{- include "quorate.hookPodMetadata" (dict "root" . "component" "restore") | nindent 6 }}
    spec:
      # All nodes share this label's value. So the restore waits until the last member has stopped, and none starts before it ends.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/os
              labelSelector:
                matchLabels: {{- include "quorate.memberSelector" . | nindent 18 }}
      {{- include "quorate.backupReader" (dict "root" . "name" "restore" "args" $args "dataClaim" (print "data-" $first) "other" $other) | nindent 6 }}
{{- end }}
