apiVersion: v1
kind: Namespace
metadata:
  name: platform
  labels:
    # No other level admits the host's network and a directory of the host.
    pod-security.kubernetes.io/enforce: privileged
