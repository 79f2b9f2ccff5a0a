apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  minAvailable: 2
  selector:
    matchLabels: {app.kubernetes.io/name: quorate}
---
# Only members reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: quorate}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2381}]
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: quorate}
