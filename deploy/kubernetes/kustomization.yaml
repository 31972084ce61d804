# kubectl apply --kustomize deploy/kubernetes
#
# To change the image, namespace, sizes or storage class, create an overlay that lists this
# directory in its resources.

apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - statefulset.yaml
  - services.yaml
  - disruption-budget.yaml
  - network-policy.yaml
images:
  - name: kvorum
    newTag: "0.10"
