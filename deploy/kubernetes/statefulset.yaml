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
  # A rolling update ignores the disruption budget: it can terminate a healthy pod while another is
  # down. After a change to the template, run upgrade.sh instead.
  updateStrategy:
    type: OnDelete
    rollingUpdate: null # removes the defaults from an existing StatefulSet
  # upgrade.sh continues only when each new pod has been ready for this time.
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
      # Two nodes on one machine would fail together.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kvorum}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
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
            # Kubernetes copies this label from the machine by default only since 1.35. Without
            # the label, the zone is empty.
            - name: KVORUM_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # The dashboard and the REST API reject other host names.
            - name: KVORUM_HTTP_HOSTS
              value: "kvorum-any,kvorum-any.$(POD_NAMESPACE),kvorum-any.$(POD_NAMESPACE).svc,\
                kvorum-any.$(POD_NAMESPACE).svc.cluster.local"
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
            - name: KVORUM_QUEUE_METRICS_USERS
              value: prometheus
            - name: KVORUM_LOG_FORMAT
              value: json
          ports:
            - name: kvorum
              containerPort: 7400
          # Keep serving until all proxies have removed this pod from kvorum-any. The `sleep` action
          # would require Kubernetes 1.30.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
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
