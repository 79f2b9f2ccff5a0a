{{- $service := .Values.service -}}
# For clients: the members that are ready.
apiVersion: v1
kind: Service
metadata: {{- include "quorate.metadata" (dict "root" . "annotations" $service.annotations) | nindent 2 }}
spec:
  type: {{ $service.type }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- include "quorate.memberSelector" . | nindent 4 }}
  ports:
    - name: client
      port: {{ include "quorate.servicePort" . }}
      targetPort: client
      {{- with and (ne $service.type "ClusterIP") (or $service.nodePorts.client $service.nodePorts.clientPort) }}
      nodePort: {{ . }}
      {{- end }}
---
# A name for each member.
apiVersion: v1
kind: Service
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "-headless") | nindent 2 }}
spec:
  clusterIP: None
  # Members have to find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {{- include "quorate.memberSelector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
