"""What the tests of the export need in Kubernetes: its role, the CRDs of the routes, kube-proxy and a gateway."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import yaml

from harness.cluster.hosts import NETWORK, Hosts, run
from harness.cluster.nodes import HOST, free_port
from harness.cluster.requirements import CLIENTS, require, require_client
from harness.kubernetes.apiserver import ApiServer, Json, account_user, resource_path
from harness.kubernetes.coredns import MANIFESTS
from harness.waiting import eventually

ACCOUNT: Final = ("discovery-sync", "discovery")
"""The name and the namespace of the service account in the manifests."""
_CRD_FILES: Final = {"httproutes": "gateway.networking.k8s.io_httproutes.yaml", "trafficsplits": "split.yaml"}


def account_kubeconfig(api: ApiServer, server: str = "") -> Path:
    """Return a kubeconfig of the sync's service account, optionally for another URL of the API server."""
    api.namespace(ACCOUNT[1])
    return api.kubeconfig({"token": api.account_token(*ACCOUNT)}, {"server": server or api.url})


def allow_export(api: ApiServer, namespace: str) -> None:
    """Apply the shipped role in a namespace, and wait until it is in effect."""
    role, binding = yaml.safe_load_all((MANIFESTS / "export.yaml").read_text())
    for resource, obj in (("roles", role), ("rolebindings", binding)):
        api.put(resource, {**obj, "metadata": {**obj["metadata"], "namespace": namespace}})
    eventually(lambda: api.allows(account_user(*ACCOUNT), "create", "services", namespace), what="the binding to apply")


def install_crd(api: ApiServer, resource: str) -> str:
    """Install the CRD of ``httproutes`` or ``trafficsplits``, wait until it is served, and return its name."""
    file = CLIENTS / "kubernetes-crds" / _CRD_FILES[resource]
    require(file.exists(), f"{file.name}: make .clients/kubernetes-crds")
    crd = yaml.safe_load(file.read_text())
    crd.pop("status", None)
    api.put("customresourcedefinitions", _upgraded(crd) if resource == "trafficsplits" else crd)
    eventually(lambda: api.request("GET", resource_path(resource)).status == 200, what=f"the CRD of {resource}")
    return str(crd["metadata"]["name"])


def _upgraded(crd: Json) -> Json:
    """Convert SMI's CRD from the format that Kubernetes 1.22 removed, and serve its schema as v1alpha2."""
    spec = crd["spec"]
    schema = {"openAPIV3Schema": {"type": "object", **spec["validation"]["openAPIV3Schema"]}}
    versions = [{"name": "v1alpha2", "served": True, "storage": True, "schema": schema}]
    kept = {key: spec[key] for key in ("group", "scope", "names")}
    return {"metadata": crd["metadata"], "spec": {**kept, "versions": versions}}


@contextlib.contextmanager
def running_kube_proxy(api: ApiServer, network: Hosts, number: int) -> Iterator[None]:
    """Run kube-proxy on a host of the network. It changes nothing outside that network namespace."""
    addresses = [{"type": "InternalIP", "address": network.address(number)}]
    node = {"metadata": {"name": "k1"}, "status": {"addresses": addresses}}
    assert api.request("POST", resource_path("nodes"), node).status == 201
    run(*network.prefix(number), "ip", "route", "add", "10.96.0.0/16", "via", f"{NETWORK}.254")
    options = [f"--kubeconfig={api.kubeconfig()}", "--hostname-override=k1", "--proxy-mode=nftables"]
    options += [
        f"--conntrack-{name}=0" for name in ("max-per-core", "tcp-timeout-established", "tcp-timeout-close-wait")
    ]
    command = [*network.prefix(number), require_client("kube-proxy"), *options]
    with (api.folder / "kube-proxy.log").open("wb") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)  # noqa: S603
    try:
        yield
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def running_traefik(api: ApiServer, namespace: str, ca: Path) -> Iterator[int]:
    """Run Traefik for the Gateway ``gateway`` of a namespace, and yield its port. It trusts backends of ``ca``."""
    files = sorted((CLIENTS / "kubernetes-crds").glob("gateway.*.yaml"))
    require(len(files) > 1, "the CRDs of the Gateway API: make .clients/kubernetes-crds")
    create = ("create", *(f"--filename={file}" for file in files))
    for arguments in (create, ("wait", "--for=condition=Established", "crds", "--all")):
        result = api.kubectl(*arguments)
        assert result.returncode == 0, result.stderr
    port = free_port()
    controller = {"controllerName": "traefik.io/gateway-controller"}
    api.put("gatewayclasses", {"metadata": {"name": "traefik"}, "spec": controller})
    spec = {"gatewayClassName": "traefik", "listeners": [{"name": "web", "protocol": "HTTP", "port": port}]}
    api.put("gateways", {"metadata": {"name": "gateway", "namespace": namespace}, "spec": spec})
    options = ["--providers.kubernetesGateway", f"--entryPoints.web.address={HOST}:{port}"]
    command = [require_client("traefik"), *options, "--global.checkNewVersion=false"]
    env = {"KUBECONFIG": str(api.kubeconfig()), "SSL_CERT_FILE": str(ca)}
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, env=env) as process:  # noqa: S603
        try:
            yield port
        finally:
            process.kill()
