#!/bin/sh
# Creates a certificate for each pod and for the user admin, and prints a Secret that holds them:
#
#   deploy/kubernetes/certificates.sh 3 | kubectl apply --filename -
#
# The arguments are the number of pods and, optionally, the namespace. Run the script again to add
# pods, and within a year to renew the certificates; the nodes reload them automatically. The CA key
# stays in ./kvorum-certs/ca.key and is not part of the Secret.
set -eu
pods=${1:?pass the number of pods}
case $pods in *[!0-9]*) echo "certificates.sh: '$pods' is not a valid number of pods" >&2; exit 2 ;; esac
namespace=${2:-default}

test -e kvorum-certs/ca.key || kvorum cert ca >&2
files="--from-file=kvorum-certs/ca.pem"
add() { files="$files --from-file=kvorum-certs/$1.pem --from-file=kvorum-certs/$1.key"; }

number=0
while [ "$number" -lt "$pods" ]; do
  pod=kvorum-$number
  kvorum cert node "$pod" --force --host kvorum-any --host "kvorum-any.$namespace" \
    --host "kvorum-any.$namespace.svc" --host "kvorum-any.$namespace.svc.cluster.local" \
    --host "$pod.kvorum.$namespace.svc" --host "$pod.kvorum.$namespace.svc.cluster.local" >&2
  add "$pod"
  number=$((number + 1))
done
kvorum cert client admin --force >&2
add admin
# shellcheck disable=SC2086 # $files must split into one argument per file
kubectl create secret generic kvorum-tls --namespace "$namespace" $files --dry-run=client --output yaml
