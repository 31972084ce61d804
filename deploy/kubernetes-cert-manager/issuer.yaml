# A CA for this cluster only. Anyone who can request certificates from the issuer kvorum can act as
# any node or user.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvorum-self-signed
  labels: {app.kubernetes.io/name: kvorum}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: kvorum-ca
  labels: {app.kubernetes.io/name: kvorum}
spec:
  isCA: true
  commonName: kvorum CA
  secretName: kvorum-ca
  duration: 87600h # ten years
  # Keep the key on renewal, so that existing certificates stay valid.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: kvorum-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: kvorum
  labels: {app.kubernetes.io/name: kvorum}
spec:
  ca: {secretName: kvorum-ca}
