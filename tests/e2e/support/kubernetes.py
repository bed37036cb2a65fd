"""A real API server and controller manager of Kubernetes. No pod runs: the tests write their status."""

import os
import ssl
from pathlib import Path

from support import http
from support.peers import fetch_from_conda
from support.processes import kill, run, start
from support.settings import PEERS, WORK
from support.waiting import becomes, eventually

HOME = PEERS / "kubernetes-1.34.3"
PACKAGES = "kubernetes-server=1.34.3", "kubernetes-client=1.34.3", "kubernetes-helm=4.2", "etcd"
URL = "https://127.0.0.1:6443"
CA = "certs/apiserver.crt"
ANNOTATION_PREFIX = "consul.hashicorp.com/service-"
SERVICES = "/api/v1/namespaces/default/services"
PODS = "/api/v1/namespaces/default/pods"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
# How `herald sync kubernetes` reaches the API server from outside a pod.
API_FLAGS = f"-api={URL}", f"-api-ca-file={CA}", "-api-token-file=token"
API_SERVER_FLAGS = [
    "--etcd-servers=http://127.0.0.1:2379",
    "--cert-dir=certs",
    "--bind-address=127.0.0.1",
    "--advertise-address=10.99.0.1",
    "--token-auth-file=tokens.csv",
    "--authorization-mode=RBAC",
    "--service-account-key-file=sa.key",
    "--service-account-issuer=https://t",
    "--service-account-signing-key-file=sa.key",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--disable-admission-plugins=ServiceAccount",
]
CONTROLLER_FLAGS = [
    "--kubeconfig=kubeconfig",
    "--leader-elect=false",
    "--secure-port=0",
    "--controllers=endpointslice,endpointslicemirroring,endpoint,statefulset",
    "--kube-api-qps=500",
]


def fetch_kubernetes():
    fetch_from_conda(HOME / "bin/helm", *PACKAGES)


class Kubernetes:
    """A control plane with the node k1, for which kubectl and helm are set up."""

    def __init__(self):
        os.environ.update(PATH=f"{HOME}/bin:{os.environ['PATH']}", KUBECONFIG=f"{WORK}/kubeconfig", HOME=str(WORK))
        run("openssl", "genrsa", "-out", "sa.key", 2048)
        self.set_sync_token("first")
        start("etcd", "etcd", "--data-dir=etcd", "--unsafe-no-fsync")
        self.start_api_server()
        run("kubectl", "config", "set-cluster", "k", f"--server={URL}", f"--certificate-authority={CA}")
        run("kubectl", "config", "set-credentials", "k", "--token=admin")
        run("kubectl", "config", "set-context", "k", "--cluster=k", "--user=k")
        run("kubectl", "config", "use-context", "k")
        self.start_controllers()
        eventually("there is a namespace", lambda: self.call("GET", "/api/v1/namespaces/default"))
        addresses = [{"type": "InternalIP", "address": "10.50.0.1"}]
        self.call("POST", "/api/v1/nodes", {"metadata": {"name": "k1"}, "status": {"addresses": addresses}})

    def set_sync_token(self, token):
        """Replaces the sync's token. The API server accepts it from its next start on."""
        Path("tokens.csv").write_text(f"admin,admin,1,system:masters\n{token},admin,1,system:masters\n")
        Path("token").write_text(f"{token}\n")

    def start_api_server(self):
        self.api_server = start("apiserver", "kube-apiserver", *API_SERVER_FLAGS)
        eventually("the API server has a certificate", Path("certs/apiserver.key").exists)
        self.tls = ssl.create_default_context(cafile=CA)
        becomes("ok", lambda: self.call("GET", "/readyz"), 120)

    def start_controllers(self):
        self.controllers = start("controllers", "kube-controller-manager", *CONTROLLER_FLAGS)

    def restart(self):
        """Kills the API server and the controllers, and starts them again."""
        # The controllers back off while it is away, and may then need more than a minute to catch up.
        kill(self.api_server)
        kill(self.controllers)
        self.start_api_server()
        self.start_controllers()

    def call(self, method, path, body=None):
        """Makes a request as the administrator."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": "Bearer admin", "Content-Type": kind}
        reply = http.request(method, URL + path, body, headers, self.tls, seconds=60)
        assert reply.status in range(200, 300), (method, path, reply.text)
        return reply.body

    def add_service(self, name, annotations=None, **spec):
        """Creates a Service that is synced and selects all pods, unless the arguments say otherwise."""
        wanted = {"sync": "true", **(annotations or {})}
        metadata = {"name": name, "annotations": {ANNOTATION_PREFIX + key: value for key, value in wanted.items()}}
        defaults = {"selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}]}
        self.call("POST", SERVICES, {"metadata": metadata, "spec": defaults | spec})

    def add_pod(self, name, address, port=8080, is_ready=True):
        container = {"name": "c", "image": "none", "ports": [{"name": "http", "containerPort": port}]}
        metadata = {"name": name, "labels": {"app": "web"}}
        self.call("POST", PODS, {"metadata": metadata, "spec": {"nodeName": "k1", "containers": [container]}})
        self.set_ready(name, is_ready, phase="Running", podIP=address, podIPs=[{"ip": address}])

    def set_ready(self, name, is_ready, **status):
        conditions = [{"type": "Ready", "status": str(is_ready)}]
        self.call("PATCH", f"{PODS}/{name}/status", {"status": {"conditions": conditions, **status}})

    def remove_pod(self, name):
        """Deletes a pod at once, without the state of terminating."""
        self.call("DELETE", f"{PODS}/{name}?gracePeriodSeconds=0")

    def slices(self, service):
        return self.call("GET", f"{SLICES}?labelSelector=kubernetes.io/service-name={service}")["items"]
