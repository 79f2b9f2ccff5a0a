# A client of an external store keeps no data, and serves nothing but its health.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: platform
spec:
  template:
    spec:
      initContainers:
        - {name: own-data, $patch: delete}
      containers:
        - name: node
          ports:
            - {containerPort: 5706, $patch: delete}
            - {containerPort: 5707, $patch: delete}
          volumeMounts:
            - {mountPath: /var/lib/quorate, $patch: delete}
            - {mountPath: /etc/quorate/token, $patch: delete}
            - {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
      volumes:
        - {name: data, $patch: delete}
        - {name: token, $patch: delete}
        - name: tls
          secret: {secretName: store-client-tls, defaultMode: 288} # 0440
