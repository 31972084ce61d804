apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
spec:
  template:
    spec:
      containers:
        - name: kvorum
          # The node uses these flags, which take precedence over the variables.
          args:
            - --tls-certificate=/tls/tls.crt
            - --tls-key=/tls/tls.key
          env:
            - name: KVORUM_TLS_CA
              value: /tls/ca.crt
            # For `kubectl exec kvorum-0 -- kvorum ...`.
            - name: KVORUM_TLS_CERTIFICATE
              value: /tls-admin/tls.crt
            - name: KVORUM_TLS_KEY
              value: /tls-admin/tls.key
          volumeMounts:
            - name: tls-admin
              mountPath: /tls-admin
              readOnly: true
      volumes:
        - name: tls
          secret: null
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: kvorum
              # Must equal the pod's group. Otherwise only root can read the files.
              csi.cert-manager.io/fs-group: "10001"
              csi.cert-manager.io/common-name: ${POD_NAME}
              # The node's identity, the name in its SRV record, and the names that clients use.
              csi.cert-manager.io/dns-names: "${POD_NAME}.node.kvorum.internal,\
                ${POD_NAME}.kvorum.${POD_NAMESPACE}.svc.cluster.local,\
                ${POD_NAME}.kvorum.${POD_NAMESPACE}.svc,\
                kvorum-any,\
                kvorum-any.${POD_NAMESPACE},\
                kvorum-any.${POD_NAMESPACE}.svc,\
                kvorum-any.${POD_NAMESPACE}.svc.cluster.local,\
                localhost"
              csi.cert-manager.io/ip-sans: 127.0.0.1
              csi.cert-manager.io/key-usages: digital signature,key encipherment,server auth,client auth
              # Renew 45 days before expiry, because the alert rules warn at 30 days.
              csi.cert-manager.io/duration: 2160h
              csi.cert-manager.io/renew-before: 1080h
        - name: tls-admin
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: kvorum
              csi.cert-manager.io/fs-group: "10001"
              csi.cert-manager.io/common-name: admin
              csi.cert-manager.io/key-usages: digital signature,key encipherment,client auth
