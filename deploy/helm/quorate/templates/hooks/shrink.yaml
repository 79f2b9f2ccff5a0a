{{- /*
Removes the members beyond replicaCount while their pods still run and vote, and lets those that were removed earlier join again.

A change that shrinks the list fails unless the members answer. Otherwise a cluster that is down is no obstacle, because the change may be
its repair. The Job reads the former list when it runs, because a rollback uses the hooks that were rendered with its target.

Argo CD runs the upgrade's Job at the first sync too. So there it is no PreSync hook, but has a wave between the peers' certificate and the
rest of the release.
*/}}
{{- $job := .Values.preUpgradeJob }}
{{- $size := int .Values.replicaCount }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorate.fullname" .) | dig "spec" "replicas" 0 | int }}
{{- $hooks := dict "rollback" (list "--allow-unreachable") }}
{{- if lt $size $installed }}
  {{- $_ := set $hooks "upgrade" list }}
{{- else if or $installed (include "quorate.isOffline" .) }}
  {{- $_ := set $hooks "upgrade" (list "--allow-unreachable") }}
{{- end }}

{{- $settings := dict "ETCD_INITIAL_CLUSTER" (include "quorate.initialCluster" .) "ETCD_INITIAL_CLUSTER_TOKEN" .Values.initialClusterToken }}
{{- /* For the certificate of useAutoTLS. */}}
{{- $_ := set $settings "ETCD_DATA_DIR" "/tmp/data" }}

{{- if and $job.enabled (not .Values.exportToEtcd) (not (include "quorate.restoreSource" .)) }}
{{- range $event, $flags := $hooks }}
{{- $hook := dict "helm.sh/hook" (print "pre-" $event) "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $_ := merge $hook $job.annotations }}
{{- if eq $event "upgrade" }}
  {{- $_ := merge $hook (dict "argocd.argoproj.io/hook" "Sync") (include "quorate.syncWave" (dict "root" $ "offset" -1) | fromYaml) }}
{{- end }}
{{- $labels := dict "app.kubernetes.io/component" $event }}
{{- $secret := include "quorate.tlsSecret" (dict "root" $ "port" "peer") }}
{{- $tls := include "quorate.peerTlsSettings" $ | fromYaml }}
{{- /* The member still speaks plain text, and cert-manager issues its certificate only after this hook. */}}
{{- if and (eq $event "upgrade") (include "quorate.movesPeersToTls" $) }}
  {{- $secret = "" }}
  {{- $tls = dict }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "quorate.metadata" (dict "root" $ "suffix" (print "-" $event) "labels" $labels "annotations" $hook) | nindent 2 }}
spec:
  backoffLimit: 0
  # A pod that starts late must not remove members after Helm's default timeout.
  activeDeadlineSeconds: 280
  template:
    metadata: {{- include "quorate.hookPodMetadata" (dict "root" $ "component" "shrink" "own" $job) | nindent 6 }}
    spec:
      {{- include "quorate.podSpec" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: shrink
          {{- include "quorate.container" $ | nindent 10 }}
          args: {{ concat (list "cluster" "shrink") $flags | toJson }}
          env:
            - name: QUORATE_PREVIOUS_CLUSTER
              valueFrom:
                configMapKeyRef: {name: {{ include "quorate.fullname" $ }}-members, key: ETCD_INITIAL_CLUSTER, optional: true}
            {{- /* The Secret may be new in this release. */}}
            {{- with include "quorate.passwordSecret" $ }}
            - name: ETCD_ROOT_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: {{ include "quorate.passwordKey" $ | quote }}, optional: true}
            {{- end }}
            {{- include "quorate.env" (merge $tls $settings) | trim | nindent 12 }}
          resources: {{- include "quorate.clientResources" $ | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if $secret }}
            - {name: peer-secret, mountPath: /etc/quorate/peer, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with $secret }}
        - name: peer-secret
          secret: {secretName: {{ quote . }}}
        {{- end }}
{{- end }}
{{- end }}
