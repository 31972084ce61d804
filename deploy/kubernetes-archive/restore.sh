#!/bin/sh
# Prints the Jobs that restore the archive of the Secret kvorum-archive to the stopped cluster:
#
#   deploy/kubernetes-archive/restore.sh 3 IMAGE [--to TIME] | kubectl create --filename -
#
# The arguments are the number of pods, the image, and options for `kvorum backup restore`.
# --source CLUSTER_ID or --source CLUSTER_ID/run-NUMBER selects a part of the archive.
#
# The Job of kvorum-0 restores the archive. Only after it has succeeded do the other Jobs reset
# their volumes. Kubernetes cannot order Jobs, so they wait for its message on a Service.
set -eu
pods=${1:?pass the number of pods}
case $pods in *[!0-9]* | 0*) echo "restore.sh: '$pods' is not a valid number of pods" >&2; exit 2 ;; esac
image=${2:?pass the image}
case $image in -*) echo "restore.sh: pass the image before '$image'" >&2; exit 2 ;; esac
shift 2

# The name is unique, so that a Job that is left from an earlier restore never gets the message.
service=restore-$(date +%s)-$$
names=$(seq -f 'kvorum-%g' 0 $((pods - 1)))
members=
for pod in $names; do
  members="${members:+$members,}$pod=$pod.kvorum.\$(POD_NAMESPACE).svc.cluster.local:7400"
done
options=
source=
while [ $# -gt 0 ]; do
  case $1 in
    --source) source=/${2:?pass a cluster ID after --source}; shift ;;
    --source=*) source=/${1#*=} ;;
    # With these options, the command would succeed without restoring the volume.
    --dry-run)
      echo "restore.sh: for a dry run, use: kubectl exec deployment/kvorum-archive --" \
        "sh -c 'kvorum backup restore \"\$ARCHIVE\" --dry-run --to TIME'" >&2; exit 2 ;;
    --config | --config=* | --data | --data=* | --name | --name=* | --help | -h* | --version)
      echo "restore.sh: omit '$1'; see docs/operate/kubernetes.md" >&2; exit 2 ;;
    *) options="$options, '$(printf %s "$1" | sed "s/'/''/g")'" ;;
  esac
  shift
done
case $source in / | *[!0-9a-z/-]*)
  echo "restore.sh: '${source#/}' is not CLUSTER_ID or CLUSTER_ID/run-NUMBER" >&2; exit 2 ;;
esac

# shellcheck disable=SC2016 # the Job's shell expands the variable
node='--config "$TMPDIR/node.toml" --data data'
restore="kvorum backup restore \"\${ARCHIVE%/}$source\" $node \"\$@\""
options="'--initial-cluster=$members'$options"

announce="python -u - <<'PYTHON'
import contextlib, socket
waiting = {f'kvorum-{number}' for number in range(1, $pods)}
with socket.create_server(('', 7400)) as server:
    while waiting:
        print('waiting for the Jobs of', *sorted(waiting))
        with contextlib.suppress(OSError), server.accept()[0] as connection:
            connection.settimeout(5)
            pod = connection.makefile(errors='replace').readline(100).strip()
            connection.sendall(b'$service')
            waiting.discard(pod)
PYTHON"

reset="python -u - \"\$@\" <<'PYTHON'
import contextlib, socket, sys, time
pod, host = sys.argv[1:]
print('waiting until the Job restore-kvorum-0 has restored the archive')
while True:
    with contextlib.suppress(OSError), socket.create_connection((host, 7400), 30) as connection:
        connection.sendall(pod.encode() + b'\\n')
        if connection.makefile('rb').read(100) == b'$service':
            break
    time.sleep(1)
PYTHON
kvorum-server reset $node"

# Prints the Job of the pod $1, which runs the script $2 with the arguments $3.
job() {
  cat <<END
---
apiVersion: batch/v1
kind: Job
metadata:
  name: restore-$1
  labels: {app.kubernetes.io/name: kvorum-restore}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvorum-restore
        app.kubernetes.io/instance: $service
        app.kubernetes.io/component: restore-$1
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Pods on one machine can share a ReadWriteOnce volume, so wait until the node has stopped.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kvorum}
      containers:
        - name: restore
          image: "$image"
          workingDir: /var/lib/kvorum
          command:
            - sh
            - -euc
            - |
              echo 'name = "$1"' >"\$TMPDIR/node.toml"
$(printf '%s\n' "$2" | sed 's/^/              /')
            - restore
          args: [$3]
          envFrom: [$([ "$1" != kvorum-0 ] || echo 'secretRef: {name: kvorum-archive}')]
          env:
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: TMPDIR
              value: /staging
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            - {name: staging, mountPath: /staging}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-$1}
        - name: staging
          emptyDir: {}
END
}

job kvorum-0 "$restore
$announce" "$options"
for pod in ${names#kvorum-0}; do
  job "$pod" "$reset" "$pod, '$service.\$(POD_NAMESPACE).svc.cluster.local'"
done
cat <<END
---
apiVersion: v1
kind: Service
metadata:
  name: $service
  labels: {app.kubernetes.io/name: kvorum-restore}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/instance: $service, app.kubernetes.io/component: restore-kvorum-0}
  ports: [{port: 7400}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: $service
  labels: {app.kubernetes.io/name: kvorum-restore}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/instance: $service}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/instance: $service}
      ports:
        - port: 7400
END
