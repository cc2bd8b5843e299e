"""The steps of docs/deploy/kubernetes.md that the chart and the plain manifests share, and checks of the result."""

import base64
import contextlib
import json
import shlex
import textwrap
from collections.abc import Iterator
from typing import Any, Final

from harness.cluster.debian_hosts import TIMEOUT_S, Host, code_blocks
from harness.dev.tree import ROOT
from harness.kubernetes.kubelets import IMAGE, REPOSITORY
from harness.waiting import eventually

PAGE: Final = "deploy/kubernetes.md"
ZONE: Final = "svc.discovery.internal"
IN_NODE: Final = "kubectl -n discovery exec discovery-0 -- discovery"
_STEADY_REQUESTS: Final = ROOT / "tests/drills/programs/steady_requests.py"


def run(host: Host, script: str) -> str:
    """Run commands of the manual in a checkout, with the name of the tests' image."""
    script = script.replace("REGISTRY/discovery", REPOSITORY)
    return host.output(f"set -o pipefail; cd {host.checkout()}\n{script}", timeout_s=3 * TIMEOUT_S)


def follow(k1: Host, title: str, page: str = PAGE) -> None:
    """Run the first block of commands of a section."""
    run(k1, code_blocks(page, title)[0])


def read(k1: Host, kind: str, name: str, namespace: str = "discovery") -> Any:
    return json.loads(k1.output(f"kubectl -n {namespace} get {kind} {name} -o json"))


def secret(k1: Host, name: str, key: str = "token") -> str:
    return base64.b64decode(read(k1, "secret", name)["data"][key]).decode()


def published_ca(k1: Host, namespace: str = "discovery") -> str:
    return str(read(k1, "configmap", "discovery-ca", namespace)["data"]["ca.pem"])


def start_client(k1: Host) -> None:
    """Start the pod in which :func:`wait_for_name` resolves."""
    k1.output(f"kubectl run client --image {IMAGE} --command -- python3 -c 'import signal; signal.pause()'")


def edit_corefile(k1: Host) -> None:
    """Run the commands of the section "Resolve names from pods", with an editor that adds or replaces its block."""
    title = "Resolve names from pods"
    print_address, edit = code_blocks(PAGE, title)[0].splitlines()
    block = code_blocks(PAGE, title, "text")[0].replace("DNS_SERVICE_IP", k1.output(print_address))
    k1.write("/root/block", textwrap.indent(block, "    "))
    edits = "-e '/internal:53 {$/,/}/d' -e '/^  Corefile: |/r /root/block'"
    k1.write("/root/editor", f'#!/bin/sh\nsed -i {edits} "$1"\n', 0o755)
    k1.output(f"KUBE_EDITOR=/root/editor {edit}")


def wait_for_name(k1: Host, name: str, address: str, timeout_s: float = TIMEOUT_S) -> None:
    """Wait until the C library of a pod resolves the name."""
    script = f"import socket; print(socket.getaddrinfo({name!r}, 80)[0][4][0])"
    lookup = f"kubectl exec client -- python3 -c {shlex.quote(script)} | grep -Fx {address}"
    eventually(lambda: k1.output(f"set -o pipefail; {lookup}"), timeout_s, f"{name} as {address}")


def wait_until_healthy(k1: Host) -> None:
    eventually(lambda: k1.output(f"{IN_NODE} status --token-file operator-token"), TIMEOUT_S, "a healthy cluster")


def dns_address(k1: Host) -> str:
    return str(read(k1, "service", "discovery-dns")["spec"]["clusterIP"])


def dig(k1: Host, name: str) -> str:
    """Send one query to the Service ``discovery-dns``, and return the response."""
    return k1.output(f"dig @{dns_address(k1)} +tries=1 +timeout=10 {name}")


@contextlib.contextmanager
def no_failed_request(k1: Host, *credentials: str) -> Iterator[None]:
    """Send reads, writes and DNS queries from a pod during the block, with a token and, for HTTPS, the CA."""
    command = shlex.join(["python3", "-c", _STEADY_REQUESTS.read_text(), *credentials])
    k1.output(f"kubectl run requests --image {IMAGE} --restart Never --command -- {command}")
    eventually(lambda: k1.output("kubectl logs requests") == "started\n", TIMEOUT_S, "the first requests")
    try:
        yield
    finally:
        k1.shell("kubectl exec requests -- python3 -c 'import os; os.kill(1, 15)'")  # it may end with the container
    results = json.loads(eventually(lambda: k1.output("kubectl logs requests").removeprefix("started\n"), TIMEOUT_S))
    print(results)
    k1.output("kubectl delete pod requests")
    for kind, counts in results.items():
        assert list(counts) == ["ok"], kind
        assert counts["ok"] > 100, kind
