# Makes kubeadm's static pod for etcd run quorate: pass this directory as --patches. See docs/migration.md.
spec:
  containers:
    - name: etcd
      image: quorate:0.2.0
      # The data directory and the keys on the host belong to root, as etcd's image runs as root.
      securityContext:
        runAsUser: 0
        runAsGroup: 0
