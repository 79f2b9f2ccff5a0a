apiVersion: v2
name: etcd
description: Real etcd with the names, labels, user and paths of a release `store` of Bitnami's chart, without its image's scripts
version: 0.0.0
