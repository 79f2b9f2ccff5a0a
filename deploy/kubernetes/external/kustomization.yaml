# The same platform as a client of an etcd or quorate outside Kubernetes. See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: platform
resources:
  - ../embedded
  - service.yaml
patches:
  - path: settings.yaml
  - path: daemonset.yaml
