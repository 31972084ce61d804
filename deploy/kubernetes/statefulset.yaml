apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
  labels: {app.kubernetes.io/name: kvorum}
spec:
  serviceName: kvorum
  # A new cluster bootstraps with KVORUM_DISCOVERY_NODES nodes. To add a node later, run `kvorum
  # member add` and then raise this number.
  replicas: 3
  # The bootstrap needs all initial nodes to run at the same time.
  podManagementPolicy: Parallel
  # During an upgrade, each node gets this time to catch up before the next one is replaced.
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvorum}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: kvorum}
        # Two nodes on one machine would fail together.
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: kvorum}
      containers:
        - name: kvorum
          image: kvorum
          args:
            - --tls-certificate=/tls/$(KVORUM_NAME).pem
            - --tls-key=/tls/$(KVORUM_NAME).key
          env:
            - name: KVORUM_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Empty before Kubernetes 1.33, which does not expose the zone to pods.
            - name: KVORUM_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: KVORUM_DISCOVERY_SRV
              value: _kvorum._tcp.kvorum
            - name: KVORUM_DISCOVERY_NODES
              value: "3"
            - name: KVORUM_TLS_CA
              value: /tls/ca.pem
            # For `kubectl exec kvorum-0 -- kvorum ...`. The node overrides the certificate with
            # flags.
            - name: KVORUM_ENDPOINTS
              value: srv:///_kvorum._tcp.kvorum
            - name: KVORUM_TLS_CERTIFICATE
              value: /tls/admin.pem
            - name: KVORUM_TLS_KEY
              value: /tls/admin.key
            - name: KVORUM_LOG_FORMAT
              value: json
          ports:
            - name: kvorum
              containerPort: 7400
          # Replaying a long log, or waiting for the other initial nodes, can take minutes.
          startupProbe:
            httpGet: {path: /livez, port: kvorum, scheme: HTTPS}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /livez, port: kvorum, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: kvorum, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - name: data
              mountPath: /var/lib/kvorum
            - name: tls
              mountPath: /tls
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        # Created by certificates.sh.
        - name: tls
          secret: {secretName: kvorum-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
