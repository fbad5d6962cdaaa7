# rewind.yaml with the init container of restore.yaml, for README.md. They must be applied together,
# because pods that start on empty volumes without the init container bootstrap an empty cluster.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [rewind.yaml]
patches:
  - path: restore.yaml
