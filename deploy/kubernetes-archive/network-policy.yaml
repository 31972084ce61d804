# The backup accepts no connections. Egress is unrestricted, because the store's address varies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvorum-archive
  labels: {app.kubernetes.io/name: kvorum-archive}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: kvorum-archive}
  policyTypes: [Ingress]
