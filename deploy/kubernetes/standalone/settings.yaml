# Any setting of docs/configuration.md#a-member, as a variable. A pod reads them when it starts.
apiVersion: v1
kind: ConfigMap
metadata:
  name: quorate
data:
  # Set this to `existing` once the cluster runs: members that have lost their volumes then never bootstrap an empty one.
  ETCD_INITIAL_CLUSTER_STATE: new
  ETCD_AUTO_COMPACTION_RETENTION: 1h
