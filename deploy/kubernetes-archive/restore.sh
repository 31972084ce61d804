#!/bin/sh
# Prints one Job per pod that restores the archive of the Secret kvorum-archive to the pod's volume:
#
#   deploy/kubernetes-archive/restore.sh 3 IMAGE [--to TIME] | kubectl create --filename -
#
# The arguments are the number of pods, the image, and options for `kvorum backup restore`. All Jobs
# must restore the same state, so stop the nodes and the backup first, and give an absolute time.
# If the archive holds several clusters, add --source CLUSTER_ID. If a time is ambiguous, add
# --source CLUSTER_ID/run-NUMBER. The source is appended to the Secret's ARCHIVE.
# Each volume keeps its previous data in data.old.
set -eu
pods=${1:?pass the number of pods}
case $pods in *[!0-9]* | 0*) echo "restore.sh: '$pods' is not a valid number of pods" >&2; exit 2 ;; esac
image=${2:?pass the image}
case $image in -*) echo "restore.sh: pass the image before '$image'" >&2; exit 2 ;; esac
shift 2

# The time in microseconds exceeds all earlier revisions, so fencing tokens keep increasing.
now=$(date +%s)000000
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
    *) options="$options, '$(printf %s "$1" | sed "s/'/''/g")'" ;;
  esac
  shift
done
case $source in / | *[!0-9a-z/-]*)
  echo "restore.sh: '${source#/}' is not CLUSTER_ID or CLUSTER_ID/run-NUMBER" >&2; exit 2 ;;
esac

for pod in $names; do
  cat <<END
---
apiVersion: batch/v1
kind: Job
metadata:
  name: restore-$pod
  labels: {app.kubernetes.io/name: kvorum-restore}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvorum-restore}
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
              rm -rf data.new
              kvorum backup restore "\${ARCHIVE%/}$source" --data data.new "\$@"
              [ ! -e data ] || mv --no-target-directory --backup=numbered data data.old
              mv data.new data
            - restore
          args: [--name=$pod, --token=restore-$now, --revision-min=$now,
            '--initial-cluster=$members'$options]
          envFrom:
            - secretRef: {name: kvorum-archive}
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
          persistentVolumeClaim: {claimName: data-$pod}
        - name: staging
          emptyDir: {}
END
done
