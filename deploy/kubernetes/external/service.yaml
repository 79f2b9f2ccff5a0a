# Headless and without a selector: it gives each address below a name, such as member-0.store.platform.svc.
apiVersion: v1
kind: Service
metadata:
  name: store
spec:
  clusterIP: None
  ports:
    - {name: client, port: 2379}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: store
  labels:
    kubernetes.io/service-name: store
    endpointslice.kubernetes.io/managed-by: kustomize
addressType: IPv4
ports:
  - {name: client, port: 2379}
# Replace these by the members of the store.
endpoints:
  - {hostname: member-0, addresses: [192.0.2.11], conditions: {ready: true}}
  - {hostname: member-1, addresses: [192.0.2.12], conditions: {ready: true}}
  - {hostname: member-2, addresses: [192.0.2.13], conditions: {ready: true}}
