# See docs/kubernetes.md. Values have the names of Bitnami's etcd chart, where it has one for the same thing.

# Members: 1, 3 or 5 are useful. Change it with `helm upgrade`, not with `kubectl scale`.
replicaCount: 3

# No image is published: build one, and push it to your registry.
image:
  registry: ""
  repository: quorate
  # Empty: the chart's appVersion.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

global:
  imageRegistry: ""
  imagePullSecrets: []
  defaultStorageClass: ""
  compatibility:
    openshift:
      # `force` leaves the pods' user and groups to the platform, and omits volumePermissions. `auto` does so if it detects OpenShift.
      adaptSecurityContext: disabled

# The members' peer URLs contain these three, so they are fixed once the cluster exists.
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local

commonLabels: {}
commonAnnotations: {}

auth:
  rbac:
    # A new cluster gets the user root, and requires a login. The users of an existing cluster are not changed.
    create: true
    # Empty: generated once, and kept in the Secret that is named after the StatefulSet. With `helm template`, use existingSecret.
    rootPassword: ""
    existingSecret: ""
    # Empty: etcd-root-password.
    existingSecretPasswordKey: ""
    # To turn `create` on in an existing release: confirms that you have added root and enabled authentication with etcdctl.
    alreadyEnabled: false
    # For a lost password: each start of a pod gives root the one above. Turn it off again afterwards.
    resetPassword: false
  client:
    secureTransport: false
    # The certificate comes from this Secret, from `certManager`, or with useAutoTLS from the member itself, unverifiable.
    existingSecret: ""
    useAutoTLS: false
    # Require a client certificate, and take its common name as the user.
    enableAuthentication: false
    # The keys of existingSecret. If caFilename is set, clients need a certificate from that CA. Empty: ca.crt, where one is needed.
    certFilename: cert.pem
    certKeyFilename: key.pem
    caFilename: ""
  peer:
    # An existing cluster needs the steps in docs/kubernetes.md. Peers verify each other's certificates, except with useAutoTLS.
    secureTransport: false
    existingSecret: ""
    useAutoTLS: false
    certFilename: cert.pem
    certKeyFilename: key.pem
    caFilename: ""

certManager:
  # Issues the certificate of each port that has secureTransport and no other source, such as {name: store-ca, kind: Issuer}.
  issuerRef: {}
  # More names for the client port's certificate.
  extraDnsNames: []

persistence:
  # Without it, the data is lost when a majority of the pods is deleted at once.
  enabled: true
  # Empty: the default class. "-": none.
  storageClass: ""
  accessModes: [ReadWriteOnce]
  size: 8Gi
  selector: {}
  labels: {}
  annotations: {}

persistentVolumeClaimRetentionPolicy:
  enabled: false
  whenScaled: Retain
  whenDeleted: Retain

# An init container that runs as root, and gives the volume to the member's user. For volumes that ignore fsGroup, such as a hostPath.
volumePermissions:
  enabled: false
  image:
    registry: ""
    repository: busybox
    tag: 1.37.0
    pullPolicy: IfNotPresent
    pullSecrets: []

# Live data until writes are refused, in bytes or as a size such as 8Gi. Empty: 2 GiB.
quotaBackendBytes: ""
# History to keep: `periodic` with a duration such as 1h, or `revision` with a number. Empty: all, until a client compacts it.
autoCompactionMode: ""
autoCompactionRetention: ""
# Fixed once the cluster exists.
initialClusterToken: etcd-cluster-k8s
logLevel: info

backup:
  enabled: false
  # Either the URL of an object store, such as s3://bucket/prefix, or a claim that all members can mount. One for each release.
  store: ""
  existingClaim: ""
  # A Secret with the object store's variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # A Secret whose entry `key` is a file from `quorate backup key`. Empty: backups are not encrypted.
  keySecret: ""
  # Full backups: cron, in UTC, and the number to keep.
  schedule: "0 */12 * * *"
  keep: 14
  # The interval at which the log is shipped between them. Empty: never.
  continuous: 5s
  # If all members are empty, they restore the store's latest state instead of waiting for a restore.
  selfRestore: true
  # A CronJob that restores the latest state into a temporary directory, and fails if that does not work.
  check:
    # Cron, in UTC. Empty: no CronJob.
    schedule: ""
    # It also fails if that state is older than this, such as 10m. Empty: any age passes.
    maxAge: ""
    timeoutSeconds: 3600

# While `from` or `to` is set, all members are stopped, and a Job restores the first one. See docs/kubernetes.md#restore.
restore:
  # The URL or the path of a backup store, a backup or an etcd snapshot. Empty: this release's backup store.
  from: ""
  # `latest`, a revision, or a time such as 2026-11-23T14:30:00Z. Empty: only the file in `from`, without the shipped log.
  to: ""
  # For `from`: a claim to mount at /restore, and Secrets in the place of those of `backup`.
  existingClaim: ""
  credentialsSecret: ""
  keySecret: ""

metrics:
  # Adds the annotations prometheus.io/scrape and prometheus.io/port. Port 2381 serves metrics in any case.
  enabled: false
  # These two need the Prometheus Operator. An empty namespace is the release's.
  podMonitor:
    enabled: false
    namespace: ""
    additionalLabels: {}
    interval: 30s
    scrapeTimeout: 10s
    relabelings: []
  prometheusRule:
    enabled: false
    namespace: ""
    additionalLabels: {}
    # Added to quorate's own alerts.
    rules: []
  # A ConfigMap for Grafana's sidecar. One release's serves all.
  dashboards:
    enabled: false
    namespace: ""
    additionalLabels: {grafana_dashboard: "1"}

service:
  type: ClusterIP
  ports: {client: 2379}
  nodePorts: {client: ""}
  loadBalancerSourceRanges: []
  annotations: {}

networkPolicy:
  # Admits only this release's pods to the peer port.
  enabled: true
  # If false, the client port admits only pods of the namespace with the label `NAME-client: "true"`, and those of extraIngress.
  allowExternal: true
  extraIngress: []
  # If false, the release's pods reach only DNS, the members, and what extraEgress allows. Add a rule there for backup.store.
  allowExternalEgress: true
  extraEgress: []

pdb:
  create: true
  # If both are empty, one member may be unavailable.
  minAvailable: ""
  maxUnavailable: ""

# One member on each node: `soft` prefers it, `hard` requires it. `affinity` replaces it.
podAntiAffinityPreset: soft
affinity: {}
# Empty: spread over zones where possible.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
terminationGracePeriodSeconds: 30
# A rolling upgrade is refused while a pod is down. OnDelete overrides that: only the pods that you delete get the new values.
updateStrategy: {type: RollingUpdate}

# Avoid a limit on the CPU: a throttled leader misses its heartbeats. Four fifths of a limit on memory become ETCD_MEMORY_LIMIT.
resources:
  requests: {cpu: 100m, memory: 256Mi}

# The user is Bitnami's, so that volumes can move in both directions. For OpenShift, see global.compatibility.
podSecurityContext:
  enabled: true
  runAsUser: 1001
  runAsGroup: 1001
  fsGroup: 1001
  fsGroupChangePolicy: OnRootMismatch
containerSecurityContext:
  enabled: true
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}

# It gets no rights. Its annotations can give the members an identity at an object store.
serviceAccount:
  create: true
  name: ""
  annotations: {}

# A start may take any time: it reads the data, and may wait for other members. One that fails ends the process.
startupProbe: {enabled: true, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1000000000}
livenessProbe: {enabled: true, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
readinessProbe: {enabled: true, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 3}

# Any other setting of docs/configuration.md#a-member, as a variable. extraEnvVars overrides the chart's variables, which override
# those of the ConfigMap and the Secret.
extraEnvVars: []
extraEnvVarsCM: ""
extraEnvVarsSecret: ""
extraVolumes: []
extraVolumeMounts: []

# For the pods of all Jobs and of `helm test`, such as to keep a mesh's sidecar out. Those of preUpgradeJob take precedence.
hooks:
  podLabels: {}
  podAnnotations: {}

# Removes surplus members before an upgrade or a rollback. Without it, replicaCount cannot be lowered.
preUpgradeJob:
  enabled: true
  annotations: {}
  podLabels: {}
  podAnnotations: {}

# Stops all members, and converts their volumes to etcd's format.
exportToEtcd: false
