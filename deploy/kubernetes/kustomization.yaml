# kubectl apply --kustomize deploy/kubernetes
#
# Other images, namespaces, sizes and storage classes belong into an overlay that has this folder
# among its resources.

apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - statefulset.yaml
  - services.yaml
  - disruption-budget.yaml
  - network-policy.yaml
images:
  - name: kvorum
    newTag: "0.3"
