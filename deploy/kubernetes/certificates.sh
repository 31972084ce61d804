#!/bin/sh
# Creates a certificate for each pod and for the user admin, and prints a Secret that holds them:
#
#   deploy/kubernetes/certificates.sh 3 | kubectl apply --filename -
#
# The arguments are the number of pods and, optionally, the namespace; the default is that of the
# current kubectl context. The CA key stays in ./kvorum-certs/ca.key and is not part of the Secret.
# Run the script again in the same directory to add pods, and within a year to renew the
# certificates; the nodes reload them automatically.
set -eu
pods=${1:?pass the number of pods}
case $pods in *[!0-9]*) echo "certificates.sh: '$pods' is not a valid number of pods" >&2; exit 2 ;; esac
namespace=${2:-$(kubectl config view --minify --output 'jsonpath={..namespace}' 2>/dev/null || true)}
namespace=${namespace:-default}

# Prints each certificate of a PEM bundle as one line.
certificates() { tr -d '\r\n' | tr - '\n' | grep '^MI'; }

# The CAs are compared because a run that could not reach the API server may have created a new one.
if trusted=$(kubectl get secret kvorum-tls --namespace "$namespace" --request-timeout 30s \
  --output go-template='{{with .data}}{{or (index . "ca.pem") "" | base64decode}}{{end}}' 2>/dev/null); then
  if [ ! -e kvorum-certs/ca.key ] ||
    ! certificates <kvorum-certs/ca.pem | grep -qxF "$(echo "$trusted" | certificates)"; then
    echo "certificates.sh: the Secret kvorum-tls exists in the namespace $namespace, but its CA key" \
      "is not in ./kvorum-certs, and a new CA would lock out all clients; run this script in the" \
      "directory that contains the original kvorum-certs, or delete the Secret to start with a new CA" >&2
    exit 1
  fi
fi
[ -e kvorum-certs/ca.key ] || kvorum cert ca >&2
files="--from-file=kvorum-certs/ca.pem"
add() { files="$files --from-file=kvorum-certs/$1.pem --from-file=kvorum-certs/$1.key"; }

number=0
# Pods from earlier runs are included, so that a renewal never removes the certificate of a pod.
while [ "$number" -lt "$pods" ] || [ -e "kvorum-certs/kvorum-$number.pem" ]; do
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
