apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  # As many as --initial-cluster names. Scaling does not change the membership.
  replicas: 3
  serviceName: quorate-members
  # A bootstrap needs all members, and none is ready before it.
  podManagementPolicy: Parallel
  # DNS often caches for 30 s. Two restarted members must have found each other before the third one stops.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: quorate}
  template:
    metadata:
      labels: {app.kubernetes.io/name: quorate}
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: quorate}
      automountServiceAccountToken: false
      # A Service named etcd or kv would set variables that look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: quorate
          image: quorate
          args:
            - --name=$(POD)
            - --data-dir=/var/lib/quorate/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=https://$(POD).$(DOMAIN):2379
            - --initial-advertise-peer-urls=https://$(POD).$(DOMAIN):2380
            - "--initial-cluster=\
              quorate-0=https://quorate-0.$(DOMAIN):2380,\
              quorate-1=https://quorate-1.$(DOMAIN):2380,\
              quorate-2=https://quorate-2.$(DOMAIN):2380"
            - --cert-file=/etc/quorate/server/tls.crt
            - --key-file=/etc/quorate/server/tls.key
            - --trusted-ca-file=/etc/quorate/server/ca.crt
            - --client-cert-auth
            - --peer-cert-file=/etc/quorate/peer/tls.crt
            - --peer-key-file=/etc/quorate/peer/tls.key
            - --peer-trusted-ca-file=/etc/quorate/peer/ca.crt
            - --peer-client-cert-auth
            # A client's certificate from the same CA does not make a peer.
            - --peer-cert-allowed-cn=quorate-peer
            # Otherwise a restarted pod is refused until DNS has a name for its new address.
            - --peer-skip-client-san-verification
          envFrom:
            - configMapRef: {name: quorate}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: quorate-members.$(NAMESPACE).svc
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: health, containerPort: 2381}
          # No limit on the CPU: a throttled leader misses its heartbeats.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 4Gi}
          # A start may take any time: it reads the data, and may wait for other members. One that fails ends the process.
          startupProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1000000000
          # /livez needs no quorum. /readyz and /health do, and must never decide on a restart.
          livenessProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: server-tls, mountPath: /etc/quorate/server, readOnly: true}
            - {name: peer-tls, mountPath: /etc/quorate/peer, readOnly: true}
      volumes:
        - name: server-tls
          secret: {secretName: quorate-server-tls, defaultMode: 288} # 0440
        - name: peer-tls
          secret: {secretName: quorate-peer-tls, defaultMode: 288}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
