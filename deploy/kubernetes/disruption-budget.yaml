# Evict one pod at a time when machines are drained, so that the cluster keeps its quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
  labels: {app.kubernetes.io/name: kvorum}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
