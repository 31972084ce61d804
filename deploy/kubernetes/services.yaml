# Gives each pod a DNS name, such as kvorum-0.kvorum, for peers and the client library.
apiVersion: v1
kind: Service
metadata:
  name: kvorum
  labels: {app.kubernetes.io/name: kvorum}
spec:
  clusterIP: None
  # No node is ready without a quorum, so the nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kvorum}
  ports:
    - name: kvorum # nodes resolve _kvorum._tcp.kvorum
      port: 7400
---
# One address for clients in other languages and for the dashboard. Any ready node can serve them.
apiVersion: v1
kind: Service
metadata:
  name: kvorum-any
  labels: {app.kubernetes.io/name: kvorum}
spec:
  selector: {app.kubernetes.io/name: kvorum}
  ports:
    - name: grpc
      port: 7400
      appProtocol: https
