# For clients: the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  selector: {app.kubernetes.io/name: quorate}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# A name for each member.
apiVersion: v1
kind: Service
metadata:
  name: quorate-members
spec:
  clusterIP: None
  # Members have to find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: quorate}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: health, port: 2381}
