apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: platform
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: platform}
  # The operator decides when a node of a storage platform restarts: `roll` restarts them all, one at a time.
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels: {app.kubernetes.io/name: platform}
    spec:
      # A pod has its node's address, which outlives the pod and can be written into JOIN.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      nodeSelector: {kubernetes.io/os: linux}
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
      initContainers:
        # The kubelet creates a hostPath for root, and does not apply fsGroup to it.
        - name: own-data
          image: busybox:1.37.0
          command: [chown, "65532:65532", /var/lib/quorate]
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
      containers:
        # `quorate embed` stands in for the platform's program, which reads the same variables.
        - name: node
          image: quorate
          args: [embed]
          envFrom:
            - configMapRef: {name: platform-store}
          env:
            - name: HOSTNAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: ADVERTISE_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Kubernetes copies the node's zone label to the pod from 1.35 on. Before that the value is empty.
            - name: KV_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: KV_HEALTH_PORT
              value: "5705"
          ports:
            - {name: health, containerPort: 5705}
            - {name: client, containerPort: 5706}
            - {name: peer, containerPort: 5707}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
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
            - {name: token, mountPath: /etc/quorate/token, readOnly: true}
      volumes:
        - name: data
          hostPath: {path: /var/lib/platform/metadata, type: DirectoryOrCreate}
        - name: token
          secret: {secretName: platform-token, defaultMode: 288} # 0440
