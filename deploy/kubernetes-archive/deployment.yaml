apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvorum-archive
  labels: {app.kubernetes.io/name: kvorum-archive}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum-archive}
  template:
    metadata:
      # Differs from the nodes' label, which the services and the disruption budget select.
      labels: {app.kubernetes.io/name: kvorum-archive}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: follow
          image: kvorum
          command: [kvorum, backup, follow, $(ARCHIVE)]
          # Such as --keep=90d. The default is 30 days, or the archive's retention if that is longer.
          args: []
          # AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
          envFrom:
            - secretRef: {name: kvorum-archive}
          env:
            # Listed separately, so that the pod does not start without it.
            - name: ARCHIVE
              valueFrom: {secretKeyRef: {name: kvorum-archive, key: ARCHIVE}}
            - name: KVORUM_ENDPOINTS
              value: srv:///_kvorum._tcp.kvorum
            - name: KVORUM_TLS_CA
              value: /tls/ca.crt
            - name: KVORUM_TLS_CERTIFICATE
              value: /tls/tls.crt
            - name: KVORUM_TLS_KEY
              value: /tls/tls.key
            - name: TMPDIR
              value: /staging
          resources:
            # Raise ephemeral-storage to the size of a full backup, which is staged in TMPDIR.
            requests: {cpu: 100m, memory: 256Mi, ephemeral-storage: 2Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - name: tls
              mountPath: /tls
              readOnly: true
            - name: staging
              mountPath: /staging
      volumes:
        # The certificate of a user with the capability `backup`, in cert-manager's layout.
        - name: tls
          secret: {secretName: kvorum-archive-tls, defaultMode: 0440}
        - name: staging
          emptyDir: {}
