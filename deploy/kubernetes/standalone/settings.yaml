# Any setting of docs/configuration.md#a-member, as a variable. A pod reads them when it starts.
apiVersion: v1
kind: ConfigMap
metadata:
  name: quorate
data:
  # An empty member takes its former place in the cluster. Members bootstrap a new one only if all of them are empty.
  ETCD_INITIAL_CLUSTER_STATE: auto
  ETCD_AUTO_COMPACTION_RETENTION: 1h
