#!/usr/bin/env bash
# When a Service loses its selector, Kubernetes 1.34.3 keeps its EndpointSlices, and deleted pods stay ready in them.
#
# Seen: after the selector is removed and the pod deleted, "slices of `loses`: 10.1.0.1=true". A second Service that
# keeps its selector loses the pod, which shows that the controller has seen the deletion.
#
# Where it matters: whatever follows the slices sends clients to an address that another pod may have by then.
#
# Needs root, micromamba and openssl. Exits with 1 if the behaviour has changed.
set -euo pipefail

if [[ ${1:-} != inside ]]; then
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    micromamba create -q -y -p "$directory/env" -c conda-forge kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16 >/dev/null
    script=$(realpath "$0")
    cd "$directory"
    HOME=$directory PATH=$directory/env/bin:$PATH unshare --net --pid --fork --kill-child bash "$script" inside
    exit
fi

ip link set lo up
openssl genrsa -out key 2048 2>/dev/null
echo secret,admin,1,system:masters >tokens.csv
etcd --unsafe-no-fsync &>etcd.log &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --bind-address=127.0.0.1 --advertise-address=10.99.0.1 \
    --token-auth-file=tokens.csv --service-account-key-file=key --service-account-signing-key-file=key \
    --service-account-issuer=https://t --service-cluster-ip-range=10.96.0.0/16 --disable-admission-plugins=ServiceAccount &>api.log &
for setting in "set-cluster k --server=https://127.0.0.1:6443 --insecure-skip-tls-verify" "set-credentials k --token=secret" \
    "set-context k --cluster=k --user=k" "use-context k"; do
    kubectl config $setting >/dev/null
done
until_true() { for _ in $(seq 120); do "$@" &>/dev/null && return; sleep 0.5; done; echo "never true: $*"; exit 1; }
until_true kubectl get namespace default
kube-apiserver --version
kube-controller-manager --kubeconfig=.kube/config --leader-elect=false --secure-port=0 --controllers=endpointslice &>controller.log &

kubectl create -f - >/dev/null <<'END'
{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "k1"}}
{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "labels": {"app": "web"}},
 "spec": {"nodeName": "k1", "containers": [{"name": "c", "image": "none"}]}}
END
status='{"phase": "Running", "podIP": "10.1.0.1", "podIPs": [{"ip": "10.1.0.1"}], "conditions": [{"type": "Ready", "status": "True"}]}'
kubectl patch pod p --subresource=status --type=merge -p "{\"status\": $status}" >/dev/null
endpoints() {
    kubectl get endpointslices -l "kubernetes.io/service-name=$1" \
        -o jsonpath='{range .items[*].endpoints[*]}{.addresses[0]}={.conditions.ready}{end}'
}
has() { [[ $(endpoints "$1") == "$2" ]]; }
for name in keeps loses; do
    kubectl expose pod p --name=$name --port=80 >/dev/null
    until_true has $name 10.1.0.1=true
done

kubectl patch service loses --type=merge -p '{"spec": {"selector": null}}' >/dev/null
sleep 2
kubectl delete pod p --force &>/dev/null
until_true has keeps ""
sleep 10
echo "slices of \`loses\`: $(endpoints loses)"
has loses 10.1.0.1=true || { echo "CHANGED: the deleted pod is no longer listed as ready"; exit 1; }
