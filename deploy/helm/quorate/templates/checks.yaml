{{- /* Renders nothing. Refuses values that would leave the store less safe than they say, beyond the reach of values.schema.json. */}}
{{- $name := include "quorate.fullname" . }}
{{- $auth := .Values.auth }}
{{- $restores := include "quorate.restoreSource" . }}

{{- if gt (len $name) 52 }}
  {{- fail (printf "the name %s is longer than the 52 characters that a StatefulSet allows: set fullnameOverride" $name) }}
{{- end }}
{{- if eq (base .Values.image.repository) "etcd" }}
  {{- fail (printf "image.repository is %s, but this chart cannot run etcd: set image.registry, image.repository and image.tag to quorate's image" .Values.image.repository) }}
{{- end }}

{{- /* Bitnami's features that have a counterpart under another name. */}}
{{- if (.Values.disasterRecovery).enabled }}
  {{- fail "disasterRecovery is not supported: use backup.enabled" }}
{{- end }}
{{- if (.Values.startFromSnapshot).enabled }}
  {{- fail "startFromSnapshot is not supported: take over the volumes, or use restore.from" }}
{{- end }}
{{- if or .Values.configuration .Values.existingConfigmap }}
  {{- fail "configuration and existingConfigmap are not supported: use extraEnvVars" }}
{{- end }}
{{- if and (dig "token" "enabled" true $auth) (ne (($auth.token).type | toString) "simple") (omit ($auth.token | default dict) "enabled") }}
  {{- fail "auth.token supports only the type simple: for JWT, set ETCD_AUTH_TOKEN in extraEnvVars, and mount its key with extraVolumes" }}
{{- end }}
{{- range .Values.extraEnvVars }}
  {{- if regexMatch "^ETCD_(NAME|DATA_DIR|WAL_DIR|CONFIG_FILE|FORCE_NEW_CLUSTER|INITIAL_CLUSTER(_STATE|_TOKEN)?|ROOT_PASSWORD(_FILE)?|DISASTER_RECOVERY|START_FROM_SNAPSHOT)$" .name }}
    {{- fail (printf "extraEnvVars must not set %s: the chart's values decide on a member's identity, data and root password" .name) }}
  {{- end }}
{{- end }}

{{- /* Authentication and TLS. */}}
{{- if and (not (include "quorate.passwordSecret" .)) (or $auth.rbac.rootPassword $auth.rbac.existingSecret $auth.rbac.resetPassword (not (dig "allowNoneAuthentication" true $auth.rbac))) }}
  {{- fail "auth.rbac asks for a login, but auth.rbac.create is false, so the store would be open" }}
{{- end }}
{{- if and ($auth.tls).enabled (not $auth.client.secureTransport) }}
  {{- fail "auth.tls.enabled configures only a parent chart's client: set auth.client.secureTransport too" }}
{{- end }}
{{- range $port, $tls := pick $auth "client" "peer" }}
  {{- $verifies := or $tls.existingSecret $tls.enableAuthentication $tls.caFilename }}
  {{- if and (not $tls.secureTransport) (or $verifies $tls.useAutoTLS) }}
    {{- fail (printf "auth.%s has TLS settings, but auth.%s.secureTransport is false" $port $port) }}
  {{- else if and $tls.useAutoTLS $verifies }}
    {{- fail (printf "auth.%s.useAutoTLS verifies no certificate, and excludes existingSecret, enableAuthentication and caFilename" $port) }}
  {{- else if and $tls.secureTransport (not (or $tls.existingSecret $tls.useAutoTLS $.Values.certManager.issuerRef)) }}
    {{- fail (printf "auth.%s.secureTransport needs a certificate: set auth.%s.existingSecret or certManager.issuerRef" $port $port) }}
  {{- end }}
{{- end }}
{{- if and $auth.peer.existingSecret (eq $auth.peer.existingSecret $auth.client.existingSecret) }}
  {{- fail "auth.peer.existingSecret must differ from auth.client.existingSecret: an application that shares the Secret could act as a member" }}
{{- end }}
{{- if and .Values.certManager.issuerRef (not (or $auth.client.secureTransport $auth.peer.secureTransport)) }}
  {{- fail "certManager.issuerRef has no effect without auth.client.secureTransport or auth.peer.secureTransport" }}
{{- end }}
{{- if not (or .Values.networkPolicy.enabled .Values.networkPolicy.allowExternal) }}
  {{- fail "networkPolicy.allowExternal=false has no effect without networkPolicy.enabled" }}
{{- end }}
{{- if not (dig "allowExternalEgress" true .Values.networkPolicy) }}
  {{- if not .Values.networkPolicy.enabled }}
    {{- fail "networkPolicy.allowExternalEgress=false has no effect without networkPolicy.enabled" }}
  {{- else if and .Values.backup.store (not .Values.networkPolicy.extraEgress) }}
    {{- fail "networkPolicy.allowExternalEgress=false cuts the members off from backup.store: add a rule for it to networkPolicy.extraEgress" }}
  {{- end }}
{{- end }}

{{- /* Data. */}}
{{- $stores := list .Values.backup.store .Values.backup.existingClaim | compact }}
{{- if and .Values.backup.enabled (ne (len $stores) 1) }}
  {{- fail "backup.enabled needs either backup.store or backup.existingClaim" }}
{{- else if and $stores (not .Values.backup.enabled) }}
  {{- fail "backup names a store, but backup.enabled is false, so no backups would be made" }}
{{- else if and (.Values.backup.check).schedule (not .Values.backup.enabled) }}
  {{- fail "backup.check.schedule needs backup.enabled" }}
{{- end }}
{{- if and .Values.exportToEtcd (or .Release.IsInstall (not .Values.persistence.enabled)) }}
  {{- fail "exportToEtcd needs an installed release with persistence.enabled" }}
{{- end }}
{{- if $restores }}
  {{- $isPath := hasPrefix "/" $restores }}
  {{- $isMounted := false }}
  {{- range $directory, $claim := dict "/backups/" .Values.backup.existingClaim "/restore/" .Values.restore.existingClaim }}
    {{- $isMounted = or $isMounted (and $claim (hasPrefix $directory (print $restores "/"))) }}
  {{- end }}
  {{- if or .Values.exportToEtcd (not .Values.persistence.enabled) }}
    {{- fail "a restore needs persistence.enabled, and excludes exportToEtcd" }}
  {{- else if not (or .Values.restore.from .Values.backup.enabled) }}
    {{- fail "restore.to needs a source: set restore.from or backup.enabled" }}
  {{- else if and .Values.restore.existingClaim (eq .Values.restore.existingClaim .Values.backup.existingClaim) }}
    {{- fail "restore.existingClaim is backup.existingClaim, which is mounted at /backups already: leave it empty" }}
  {{- else if and $isPath (not $isMounted) (not .Values.extraVolumeMounts) }}
    {{- fail (printf "no volume has %s: restore.existingClaim is mounted at /restore, and backup.existingClaim at /backups" $restores) }}
  {{- else if and .Values.restore.existingClaim (not (hasPrefix "/restore/" (print $restores "/"))) }}
    {{- fail "restore.from is not on restore.existingClaim: name a path in /restore, or clear restore.existingClaim" }}
  {{- else if not (or $isPath (dig "allowExternalEgress" true .Values.networkPolicy) .Values.networkPolicy.extraEgress) }}
    {{- fail "networkPolicy.allowExternalEgress=false cuts the restore off from restore.from: add a rule for it to networkPolicy.extraEgress" }}
  {{- else if ne (int .Values.replicaCount) 1 }}
    {{- fail "a restore makes a cluster of one member: set replicaCount=1. After the restore, clear restore.from and restore.to to start that member, and raise replicaCount once it serves" }}
  {{- end }}
{{- end }}

{{- /* The rest compares the values with the installed release. Under `helm template`, lookups find nothing. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $isEtcd := not (dig "labels" "helm.sh/chart" "" .metadata | hasPrefix "quorate-") }}
  {{- $losesVolumes := or (not .spec.volumeClaimTemplates) (eq (dig "persistentVolumeClaimRetentionPolicy" "whenDeleted" "" .spec) "Delete") }}
  {{- if and $losesVolumes (or $isEtcd $.Values.exportToEtcd) }}
    {{- fail (printf "the StatefulSet %s would be deleted with its data: it needs persistence, and persistentVolumeClaimRetentionPolicy.whenDeleted=Retain" $name) }}
  {{- else if and $isEtcd (toJson .spec.template.spec.containers | contains "prestop.sh") }}
    {{- fail (printf "the pods of %s leave their cluster when they stop: first upgrade with the old chart and removeMemberOnContainerTermination=false" $name) }}
  {{- else if $isEtcd }}
    {{- fail (printf "etcd cannot be replaced one pod at a time: first run `kubectl --namespace %s delete statefulset %s --cascade=foreground`, which keeps the volumes" $.Release.Namespace $name) }}
  {{- else if and $.Values.exportToEtcd (ne (int $.Values.replicaCount) (int .spec.replicas)) }}
    {{- fail (printf "exportToEtcd must convert all members: set replicaCount to %d" (int .spec.replicas)) }}
  {{- else if and (lt (int $.Values.replicaCount) (int .spec.replicas)) (not $.Values.preUpgradeJob.enabled) (not $restores) }}
    {{- fail "a lower replicaCount needs preUpgradeJob.enabled, which removes the surplus members" }}
  {{- end }}

  {{- $before := dict }}
  {{- range (first .spec.template.spec.containers).env }}
    {{- $_ := set $before .name .value }}
  {{- end }}
  {{- if ne (get $before "ETCD_INITIAL_CLUSTER_TOKEN") $.Values.initialClusterToken }}
    {{- fail "initialClusterToken cannot change: a member joins only with the leader's token" }}
  {{- else if and (include "quorate.passwordSecret" $) (not (or $before.ETCD_ROOT_PASSWORD_FILE $auth.rbac.alreadyEnabled)) }}
    {{- fail "auth.rbac.create would lock the clients of an existing cluster out: give them logins, run `etcdctl user add root` and `etcdctl auth enable`, then set auth.rbac.alreadyEnabled=true" }}
  {{- end }}

  {{- /* A rollout begins with the last pod, and ignores those before it. So it is safe only if the pods that are down come last. */}}
  {{- $changesPods := ne (dig "annotations" "checksum/rollout" "" .metadata) (include "quorate.rolloutChecksum" $) }}
  {{- if and $changesPods (ne ($.Values.updateStrategy).type "OnDelete") (not $.Values.exportToEtcd) (not $restores) }}
    {{- $down := "" }}
    {{- range $ordinal := min .spec.replicas $.Values.replicaCount | int | until }}
      {{- $podName := printf "%s-%d" $name $ordinal }}
      {{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName }}
      {{- $isReady := false }}
      {{- range dig "status" "conditions" list $pod }}
        {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}
          {{- $isReady = true }}
        {{- end }}
      {{- end }}
      {{- if not $isReady }}
        {{- $down = $podName }}
      {{- else if $down }}
        {{- fail (printf "the pod %s is not ready, and this upgrade would stop another one, which risks the quorum: wait until it is ready. If it needs the new values, upgrade with updateStrategy.type=OnDelete, and then delete that pod" $down) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- with lookup "v1" "ConfigMap" .Release.Namespace (print $name "-members") }}
  {{- $before := splitList "," .data.ETCD_INITIAL_CLUSTER | first }}
  {{- /* The hook refuses a move to TLS until the member has its new URL. */}}
  {{- $mayMove := and (include "quorate.movesPeersToTls" $) $.Values.preUpgradeJob.enabled }}
  {{- if not (or $mayMove (include "quorate.initialCluster" $ | hasPrefix $before)) }}
    {{- fail (printf "auth.peer.secureTransport and clusterDomain cannot change: the members know each other by URLs such as %s. To turn TLS on, follow \"Peer TLS on an existing release\" in docs/kubernetes.md" $before) }}
  {{- end }}
{{- end }}

{{- $isStopped := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-members") | dig "data" "RESTORE_SOURCE" "" }}
{{- if $restores }}
  {{- if not (or (include "quorate.isOffline" .) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name))) }}
    {{- fail (printf "a restore needs the claim data-%s-0: first install the release without restore.from and restore.to" $name) }}
  {{- else if and (include "quorate.isRestored" .) (not $isStopped) }}
    {{- fail (printf "this restore was done before, and would undo the writes since then: clear restore.from and restore.to. To repeat it, first run `kubectl --namespace %s delete job %s-restore`" .Release.Namespace $name) }}
  {{- end }}
{{- else if $isStopped }}
  {{- with lookup "batch/v1" "Job" .Release.Namespace (print $name "-restore") }}
    {{- $isAlone := eq (int $.Values.replicaCount) 1 }}
    {{- if not (or .status.succeeded .status.failed) }}
      {{- fail (printf "the Job %s-restore has not ended: wait for it, or delete it to cancel the restore" $name) }}
    {{- else if and .status.succeeded (not $isAlone) }}
      {{- fail "the restored member has to serve first, or the others could go on with their former data: start it with replicaCount=1" }}
    {{- else if and (not .status.succeeded) $isAlone (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-1" $name)) }}
      {{- fail (printf "the restore has failed: see `kubectl --namespace %s logs job/%s-restore`. Repeat it, or delete that Job and start with the former replicaCount. If an earlier attempt has succeeded, delete the Job and start with replicaCount=1" $.Release.Namespace $name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* Under another name, or without persistence, the members would start an empty store beside the release's data. */}}
{{- if .Release.IsUpgrade }}
  {{- $claims := list }}
  {{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
    {{- $labels := .metadata.labels | default dict }}
    {{- $isStore := list (get $labels "app.kubernetes.io/name") (get $labels "app.kubernetes.io/component") | has "etcd" }}
    {{- if and $isStore (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (regexMatch "^data-.+-[0-9]+$" .metadata.name) }}
      {{- $claims = regexReplaceAll "^data-(.+)-[0-9]+$" .metadata.name "${1}" | append $claims }}
    {{- end }}
  {{- end }}
  {{- if and $claims (not (and (has $name $claims) .Values.persistence.enabled)) }}
    {{- fail (printf "this release has its data in the claims data-%s-N: set fullnameOverride=%s and persistence.enabled=true" (first $claims) (first $claims)) }}
  {{- end }}
{{- end }}
