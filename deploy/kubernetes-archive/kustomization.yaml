# Continuous backup. List this directory in your overlay's resources, after the cluster's directory.
# docs/operate/kubernetes.md describes the two Secrets that it needs.

apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - deployment.yaml
  - network-policy.yaml
images:
  - name: kvorum
    newTag: "0.10"
