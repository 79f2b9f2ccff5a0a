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
  # The nodes get their certificates from this token.
  KV_TOKEN_FILE: /etc/quorate/token/token
