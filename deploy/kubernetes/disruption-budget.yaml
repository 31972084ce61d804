# Evict one pod at a time during drains and upgrades, so that the cluster keeps its quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
  labels: {app.kubernetes.io/name: kvorum}
spec:
  maxUnavailable: 1
  # A pod that is not ready must not block a drain. It keeps its volume when it is evicted.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
