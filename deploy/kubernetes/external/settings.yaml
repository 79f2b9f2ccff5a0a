apiVersion: v1
kind: ConfigMap
metadata:
  name: platform-store
data:
  $patch: replace
  KV_BACKEND: etcd
  # Each member by its own name. With one name for all, a client stays with a member that hangs or is cut off from the others.
  KV_ADDR: https://member-0.store.platform.svc:2379,https://member-1.store.platform.svc:2379,https://member-2.store.platform.svc:2379
  TLS_ETCD_CA: /etc/quorate/tls/ca.crt
  TLS_ETCD_CLIENT_CERT: /etc/quorate/tls/tls.crt
  TLS_ETCD_CLIENT_KEY: /etc/quorate/tls/tls.key
