# The settings that APISIX's chart gave its etcd in April 2026.
auth:
  rbac: {create: false, rootPassword: ""}
  tls: {certFilename: "", certKeyFilename: "", enabled: false, existingSecret: "", sni: "", verify: true}
autoCompactionMode: periodic
autoCompactionRetention: 1h
containerSecurityContext: {enabled: false}
enabled: true
image: {repository: bitnamilegacy/etcd, tag: latest}
prefix: /apisix
replicaCount: 3
service: {port: 2379}
timeout: 30
