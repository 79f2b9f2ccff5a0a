apiVersion: v2
name: quorate
description: An etcd-compatible store whose members replace themselves
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.30.0-0"
keywords: [etcd, key-value, raft]
