# Only pods in the same namespace may connect. Add other clients here, such as Prometheus in another
# namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvorum
  labels: {app.kubernetes.io/name: kvorum}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: kvorum}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - port: kvorum
