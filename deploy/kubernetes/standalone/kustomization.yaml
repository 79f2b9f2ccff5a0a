# A cluster of three members for any client of etcd. See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: quorate
resources:
  - namespace.yaml
  - settings.yaml
  - services.yaml
  - statefulset.yaml
  - policies.yaml
images:
  - name: quorate
    newName: registry.example/quorate
    newTag: 0.2.0
