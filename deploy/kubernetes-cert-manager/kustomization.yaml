# kubectl apply --kustomize deploy/kubernetes-cert-manager
#
# Runs the cluster of ../kubernetes with certificates from cert-manager instead of certificates.sh.
# Requires cert-manager and its CSI driver.

apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../kubernetes
  - issuer.yaml
patches:
  - path: statefulset.yaml
