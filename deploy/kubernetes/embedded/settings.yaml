# Any variable of docs/configuration.md#embedded-nodes. A pod reads them when it starts.
apiVersion: v1
kind: ConfigMap
metadata:
  name: platform-store
data:
  KV_BACKEND: embedded
  # Replace these by the InternalIP of three or more nodes. The others join as clients.
  JOIN: 192.0.2.1,192.0.2.2,192.0.2.3
  KV_DATA_DIR: /var/lib/quorate
  KV_TLS_CA: /etc/quorate/tls/ca.crt
  KV_TLS_CERT: /etc/quorate/tls/tls.crt
  KV_TLS_KEY: /etc/quorate/tls/tls.key
