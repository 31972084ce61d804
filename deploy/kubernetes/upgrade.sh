#!/bin/sh
# Replaces the outdated pods of the StatefulSet kvorum, one at a time, without losing the quorum:
#
#   kubectl apply --kustomize deploy/kubernetes && deploy/kubernetes/upgrade.sh
#
# The optional argument is the namespace; the default is that of the current kubectl context. The
# script exits when all pods are up to date and ready. It is safe to interrupt and to run again.
set -eu

fail() { echo "upgrade.sh: $*" >&2; exit 1; }

# Prints a progress message, unless it repeats the previous one.
report() {
  [ "$*" = "${reported:-}" ] || echo "$*"
  reported=$*
}

# Reads the StatefulSet. Returns 1 if its controller has not processed the latest change yet.
read_statefulset() {
  fields=$(kubectl get statefulset kvorum --namespace "$namespace" --output go-template='
    {{- .metadata.namespace}} {{.spec.updateStrategy.type}} {{.spec.replicas}}
    {{- ""}} {{.metadata.generation}} {{or .status.observedGeneration 0}}
    {{- ""}} {{or .status.availableReplicas 0}} {{.status.updateRevision}}') ||
    fail "cannot read the StatefulSet kvorum; check the kubectl context and the namespace argument"
  read -r namespace strategy replicas generation observed available revision <<END
$fields
END
  [ "$strategy" = OnDelete ] ||
    fail "the StatefulSet kvorum has the update strategy $strategy, so Kubernetes replaces its" \
      "pods without regard to the quorum; apply the manifests, which set OnDelete"
  [ "$observed" = "$generation" ]
}

# Sets `unready` to the names of all pods that are not ready, and each `outdated_STATE` to the
# NAME/UID of one outdated pod in that state, if any.
read_pods() {
  pods=$(kubectl get pods --namespace "$namespace" --selector app.kubernetes.io/name=kvorum \
    --output go-template='{{range .items}}
      {{- $state := "stopped"}}
      {{- range .status.containerStatuses}}
        {{- if and (eq .name "kvorum") .state.running}}{{$state = "unready"}}{{end}}
      {{- end}}
      {{- range .status.conditions}}
        {{- if and (eq .type "Ready") (eq .status "True")}}{{$state = "ready"}}{{end}}
      {{- end}}
      {{- if .metadata.deletionTimestamp}}{{$state = "terminating"}}{{end}}
      {{- .metadata.name}} {{.metadata.uid}} {{$state}}
      {{- ""}} {{index .metadata.labels "controller-revision-hash"}}{{"\n"}}
    {{- end}}') || fail "cannot list the pods; fix the error above and run this script again"
  unready='' unready_count=0 outdated_ready='' outdated_unready='' outdated_stopped=''
  number=0
  while [ "$number" -lt "$replicas" ]; do
    name=kvorum-$number
    read -r _ uid state pod_revision <<END
$(echo "$pods" | grep "^$name " || echo "$name - missing -")
END
    [ "$state" = ready ] || unready="$unready $name" unready_count=$((unready_count + 1))
    if [ "$pod_revision" != "$revision" ]; then
      case $state in
        ready) outdated_ready=$name/$uid ;;
        unready) outdated_unready=$name/$uid ;;
        stopped) outdated_stopped=$name/$uid ;;
      esac
    fi
    number=$((number + 1))
  done
}

# Evicts the pod NAME/UID. Unlike a deletion, an eviction respects the disruption budget, so it is
# safe while a machine is being drained. The UID protects a newer pod with the same name.
evict() {
  name=${1%/*}
  if error=$(kubectl create --raw "/api/v1/namespaces/$namespace/pods/$name/eviction" \
    --filename - 2>&1 >/dev/null <<END
{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "$name"},
 "deleteOptions": {"preconditions": {"uid": "${1#*/}"}}}
END
  ); then
    report "evicted $name"
  else
    case $error in
      *'(TooManyRequests)'*) report "waiting until the disruption budget allows evicting $name" ;;
      *'(Conflict)'* | *'(NotFound)'*) ;; # the pod has changed since it was listed
      *) fail "cannot evict $name: $error" ;;
    esac
  fi
}

# Evicts at most one pod, or reports the reason for waiting. Exits when the upgrade is complete.
step() {
  read_pods
  if [ -n "$outdated_stopped" ]; then
    evict "$outdated_stopped"
  elif [ -n "$outdated_unready" ] && [ "$unready_count" -eq 1 ]; then
    # The budget does not protect a pod that is running but not ready. Such a pod may still vote,
    # so it is evicted only if all others are ready.
    evict "$outdated_unready"
  elif [ -n "$unready" ]; then
    report "waiting for pods that are not ready:$unready"
  elif [ "$available" -lt "$replicas" ]; then
    report "waiting until all pods have been ready for minReadySeconds"
  elif [ -n "$outdated_ready" ]; then
    evict "$outdated_ready"
  else
    echo "all $replicas pods are up to date and ready"
    exit 0
  fi
}

namespace=${1:-}
case $#:$namespace in
  [01]:-* | [!01]*) echo "usage: upgrade.sh [NAMESPACE]" >&2; exit 2 ;;
esac
while :; do
  if read_statefulset; then step; else report "waiting for the StatefulSet controller"; fi
  sleep 1
done
