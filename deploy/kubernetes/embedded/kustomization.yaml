# A platform whose nodes hold their metadata store themselves. See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: platform
resources:
  - namespace.yaml
  - settings.yaml
  - daemonset.yaml
images:
  - name: quorate
    newName: registry.example/quorate
    newTag: 0.2.0
