"""A real kube-apiserver and its etcd, by default on loopback.

No controller and no kubelet runs: tests write EndpointSlices themselves, and deleting a Service leaves its slices.
Starting takes many seconds, so share one server per test file and give each test its own :meth:`ApiServer.namespace`.
"""

import base64
import contextlib
import http.client
import itertools
import json
import secrets
import ssl
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import HOST, HttpResponse, free_port
from harness.cluster.requirements import require_client
from harness.kubernetes.pki import ClusterCa, write_key
from harness.sources.etcd import Etcd
from harness.waiting import eventually

Json = dict[str, Any]

SERVER_NAME: Final = "kubernetes.default.svc"
"""A name in the server's certificate, besides its address."""
LEGACY_SERVER_NAME: Final = "localhost"
"""A client that asks for this name gets a certificate of :attr:`ApiServer.legacy_ca`."""
START_S: Final = 180.0
_RBAC: Final = "rbac.authorization.k8s.io/v1"
_KINDS: Final = {
    "namespaces": ("v1", "Namespace"),
    "services": ("v1", "Service"),
    "serviceaccounts": ("v1", "ServiceAccount"),
    "secrets": ("v1", "Secret"),
    "pods": ("v1", "Pod"),
    "statefulsets": ("apps/v1", "StatefulSet"),
    "deployments": ("apps/v1", "Deployment"),
    "poddisruptionbudgets": ("policy/v1", "PodDisruptionBudget"),
    "endpointslices": ("discovery.k8s.io/v1", "EndpointSlice"),
    "httproutes": ("gateway.networking.k8s.io/v1", "HTTPRoute"),
    "grpcroutes": ("gateway.networking.k8s.io/v1", "GRPCRoute"),
    "gateways": ("gateway.networking.k8s.io/v1", "Gateway"),
    "gatewayclasses": ("gateway.networking.k8s.io/v1", "GatewayClass"),
    "trafficsplits": ("split.smi-spec.io/v1alpha2", "TrafficSplit"),
    "customresourcedefinitions": ("apiextensions.k8s.io/v1", "CustomResourceDefinition"),
    "nodes": ("v1", "Node"),
    "roles": (_RBAC, "Role"),
    "clusterroles": (_RBAC, "ClusterRole"),
    "clusterrolebindings": (_RBAC, "ClusterRoleBinding"),
    "rolebindings": (_RBAC, "RoleBinding"),
    "subjectaccessreviews": ("authorization.k8s.io/v1", "SubjectAccessReview"),
}
_CLUSTER_SCOPED: Final = {
    "namespaces",
    "nodes",
    "customresourcedefinitions",
    "gatewayclasses",
    "clusterroles",
    "clusterrolebindings",
    "subjectaccessreviews",
}
_READER_RULES: Final = [
    {"apiGroups": [""], "resources": ["services"], "verbs": ["list", "watch"]},
    {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"]},
]


class ApiServer:
    """A kube-apiserver with RBAC. Its methods act as the cluster administrator.

    Attributes:
        url: the HTTPS URL.
        token: the administrator's bearer token.
        ca: the CA of the server's certificate and of client certificates.
        legacy_ca: a CA without key identifiers; see :data:`LEGACY_SERVER_NAME`.
    """

    def __init__(self, folder: Path, options: Sequence[str] = (), host: str = HOST) -> None:
        self._program = require_client("kube-apiserver")
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.host, self.port = host, free_port()
        self.url = f"https://{host}:{self.port}"
        self.token = secrets.token_hex(16)
        self.ca = ClusterCa(folder / "pki")
        self.legacy_ca = ClusterCa(folder / "legacy-pki", key_identifiers=False)
        self.etcd = Etcd(folder)
        self.process: subprocess.Popen[bytes] | None = None
        self._tls = ssl.create_default_context(cafile=self.ca.cert)
        self._numbers = itertools.count()
        self._options = [*self._prepare(), *options]
        if not any(option.startswith("--service-cluster-ip-range=") for option in options):
            self._options.append("--service-cluster-ip-range=10.96.0.0/16,fd00:96::/112")

    def _prepare(self) -> list[str]:
        """Write the server's credentials and return its options."""
        cert, key = self.ca.server([SERVER_NAME], [self.host])
        legacy_cert, legacy_key = self.legacy_ca.server([LEGACY_SERVER_NAME])
        tokens, signing_key = self.folder / "tokens.csv", self.folder / "service-accounts.key"
        tokens.write_text(f"{self.token},admin,1,system:masters\n")
        write_key(signing_key)
        return [
            f"--etcd-servers={self.etcd.url}",
            f"--bind-address={self.host}",
            f"--advertise-address={self.host}",
            f"--secure-port={self.port}",
            "--endpoint-reconciler-type=none",  # the reconciler rejects a loopback address
            f"--tls-cert-file={cert}",
            f"--tls-private-key-file={key}",
            f"--tls-sni-cert-key={legacy_cert},{legacy_key}",
            f"--client-ca-file={self.ca.cert}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            f"--service-account-key-file={signing_key}",
            f"--service-account-signing-key-file={signing_key}",
            "--service-account-issuer=https://test.invalid",
            "--disable-admission-plugins=ServiceAccount",  # needs the controller that creates default accounts
        ]

    # The process

    def start(self) -> None:
        """Start the API server and wait until it is ready. etcd must be running."""
        assert self.process is None, "the API server is already running"
        log = self.folder / "kube-apiserver.log"
        with log.open("ab") as output:
            self.process = process = subprocess.Popen(  # noqa: S603
                [self._program, *self._options],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={"GOGC": "400"},  # fewer garbage collections shorten the start
            )

        def ready() -> bool:
            assert process.poll() is None, f"kube-apiserver exited:\n{log.read_text()[-3000:]}"
            return self.request("GET", "/readyz").status == 200

        eventually(ready, START_S, "kube-apiserver")

    def stop(self) -> None:
        """Kill the API server if it is running. etcd keeps running."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def restart(self) -> None:
        """Kill the API server and start it on the same port."""
        self.stop()
        self.start()

    def backup(self) -> Path:
        """Return a new snapshot of etcd."""
        snapshot = self.folder / f"snapshot-{next(self._numbers)}.db"
        self.etcd.backup(snapshot)
        return snapshot

    def restore(self, snapshot: Path) -> None:
        """Stop the API server, restore etcd and start both. Resource versions go back to those of the snapshot."""
        self.stop()
        self.etcd.restore(snapshot)
        self.start()

    # Objects

    def connection(self, timeout_s: float = 60) -> http.client.HTTPSConnection:
        """Return a new connection without credentials."""
        return http.client.HTTPSConnection(self.host, self.port, timeout=timeout_s, context=self._tls)

    def request(self, method: str, path: str, body: object = None, token: str = "") -> HttpResponse:
        """Send one request, by default as the administrator. PATCH is a server-side apply."""
        kind = "application/apply-patch+yaml" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {token or self.token}", "Content-Type": kind}
        with contextlib.closing(self.connection()) as client:
            client.request(method, path, None if body is None else json.dumps(body), headers)
            response = client.getresponse()
            return HttpResponse(response.status, {k.lower(): v for k, v in response.getheaders()}, response.read())

    def _call(self, method: str, path: str, body: object = None) -> Json:
        response = self.request(method, path, body)
        assert response.status < 300, f"{method} {path}: {response.status} {response.body.decode()}"
        return dict(response.json())

    def put(self, resource: str, obj: Json) -> Json:
        """Create or replace an object, by default in the namespace ``default``. Return it as stored."""
        version, kind = _KINDS[resource]
        path = resource_path(resource, obj["metadata"].get("namespace", "default"), obj["metadata"]["name"])
        query = "fieldManager=test&force=true&fieldValidation=Strict"
        return self._call("PATCH", f"{path}?{query}", {"apiVersion": version, "kind": kind, **obj})

    def items(self, resource: str, namespace: str = "") -> list[Json]:
        """List the objects of one namespace, or of all."""
        return list(self._call("GET", resource_path(resource, namespace))["items"])

    def delete(self, resource: str, name: str, namespace: str = "default") -> None:
        """Delete an object."""
        self._call("DELETE", resource_path(resource, namespace, name))

    def namespace(self, name: str = "") -> str:
        """Create a namespace, by default with a new name, and return its name."""
        name = name or f"ns{next(self._numbers)}"
        self.put("namespaces", {"metadata": {"name": name}})
        return name

    def service(self, name: str, namespace: str = "default", **spec: Any) -> Json:
        """Create or replace a Service. Kubernetes does not allow changing its ``clusterIP``."""
        return self.put("services", {"metadata": {"name": name, "namespace": namespace}, "spec": spec})

    def slice(self, service: str, *endpoints: Json, name: str = "", namespace: str = "default", **fields: Any) -> Json:
        """Create or replace an EndpointSlice, by default ``SERVICE-abc12`` with IPv4 and the port ``http``."""
        labels = {"kubernetes.io/service-name": service}
        metadata = {"name": name or f"{service}-abc12", "namespace": namespace, "labels": labels}
        defaults = {"addressType": "IPv4", "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}]}
        return self.put("endpointslices", {"metadata": metadata, "endpoints": list(endpoints), **defaults, **fields})

    # Credentials

    def account_token(self, name: str, namespace: str = "default") -> str:
        """Return a new token of a service account, which is created if necessary. :meth:`grant` gives permissions."""
        self.put("serviceaccounts", {"metadata": {"name": name, "namespace": namespace}})
        path = resource_path("serviceaccounts", namespace, name)
        return str(self._call("POST", f"{path}/token", {"spec": {}})["status"]["token"])

    def grant(self, user: str, namespace: str = "") -> None:
        """Let a user list and watch Services and EndpointSlices in one namespace, or in all. Wait until that applies.

        ``user`` is the name in a client certificate, or the result of :func:`account_user`.
        """
        self.put("clusterroles", {"metadata": {"name": "reader"}, "rules": _READER_RULES})
        binding = {
            "metadata": {"name": user, "namespace": namespace} if namespace else {"name": user},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "reader"},
            "subjects": [{"kind": "User", "name": user}],
        }
        self.put("rolebindings" if namespace else "clusterrolebindings", binding)
        eventually(lambda: self.allows(user, "list", "services", namespace), what="the binding to apply")

    def revoke(self, user: str, namespace: str = "") -> None:
        """Undo :meth:`grant`. Open watches continue, because Kubernetes authorizes only their start."""
        self.delete("rolebindings" if namespace else "clusterrolebindings", user, namespace)
        eventually(lambda: not self.allows(user, "list", "services", namespace), what="the binding to be removed")

    def allows(self, user: str, verb: str, resource: str, namespace: str = "", group: str = "") -> bool:
        """Return whether RBAC lets a user do something."""
        attributes = {"verb": verb, "resource": resource, "namespace": namespace, "group": group}
        review = {"spec": {"user": user, "resourceAttributes": attributes}}
        return bool(self._call("POST", resource_path("subjectaccessreviews"), review)["status"]["allowed"])

    def config(self, user: Mapping[str, Any] | None = None, cluster: Mapping[str, Any] | None = None) -> Json:
        """Return a kubeconfig whose cluster, user and context are named ``test``.

        Args:
            user: the user entry; by default the administrator's token.
            cluster: fields that replace those of the cluster entry. None removes a field.
        """
        entry = {"server": self.url, "certificate-authority-data": file_data(self.ca.cert), **(cluster or {})}
        return {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {k: v for k, v in entry.items() if v is not None}}],
            "users": [{"name": "test", "user": {"token": self.token} if user is None else dict(user)}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }

    def kubeconfig(self, user: Mapping[str, Any] | None = None, cluster: Mapping[str, Any] | None = None) -> Path:
        """Write :meth:`config` to a new JSON file and return its path."""
        path = self.folder / f"kubeconfig-{next(self._numbers)}.json"
        path.write_text(json.dumps(self.config(user, cluster)))
        path.chmod(0o600)
        return path

    def kubectl(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run kubectl as the administrator. ``config view --raw`` prints a kubeconfig in YAML."""
        command = [require_client("kubectl"), f"--kubeconfig={self.kubeconfig()}", *arguments]
        env = {"HOME": str(self.folder)}
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=120, env=env, check=False)  # noqa: S603


@contextlib.contextmanager
def running_api_server(folder: Path, options: Sequence[str] = (), host: str = HOST) -> Iterator[ApiServer]:
    """Run etcd and an API server for the duration of the block. ``options`` are added to the server's command line."""
    server = ApiServer(folder, options, host)
    try:
        server.etcd.start()
        server.start()
        server.namespace("default")  # the server creates it too, but possibly after it reports that it is ready
        yield server
    finally:
        server.stop()
        server.etcd.stop()


def resource_path(resource: str, namespace: str = "", name: str = "") -> str:
    """Return the URL path of a collection, or of the object ``name`` in it."""
    version = _KINDS[resource][0]
    scope = f"/namespaces/{namespace}" if namespace and resource not in _CLUSTER_SCOPED else ""
    return f"/{'api' if version == 'v1' else 'apis'}/{version}{scope}/{resource}/{name}".rstrip("/")


def account_user(name: str, namespace: str = "default") -> str:
    """Return the user name of a service account."""
    return f"system:serviceaccount:{namespace}:{name}"


def file_data(path: Path) -> str:
    """Return a file's content as the ``*-data`` fields of a kubeconfig hold it."""
    return base64.b64encode(path.read_bytes()).decode()


def pod(name: str, address: str, **conditions: bool) -> Json:
    """Return an endpoint for a pod, which is ready by default."""
    return {
        "addresses": [address],
        "conditions": {"ready": True, **conditions},
        "targetRef": {"kind": "Pod", "name": name, "uid": f"uid-{name}"},
        "nodeName": "k1",
    }
