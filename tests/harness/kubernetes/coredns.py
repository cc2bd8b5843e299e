"""Run CoreDNS as a cluster's DNS server, with the block from ``deploy/kubernetes/Corefile``."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from harness.cluster.dns_query import query_dns
from harness.cluster.requirements import require_client
from harness.kubernetes.apiserver import ApiServer
from harness.waiting import eventually

MANIFESTS: Final = Path(__file__).parents[3] / "deploy/kubernetes"
_CLUSTER_BLOCK: Final = """
.:53 {{
    errors
    kubernetes cluster.local {{
        kubeconfig {kubeconfig} test
        ttl 30
    }}
    cache 30
}}
"""  # the TTL and the cache are those of kubeadm


@contextlib.contextmanager
def running_coredns(api: ApiServer, address: tuple[str, int], upstream: str) -> Iterator[None]:
    """Serve ``cluster.local`` from the API server on ``address``, and forward our zone to ``upstream``."""
    text = _CLUSTER_BLOCK.format(kubeconfig=api.kubeconfig()) + (MANIFESTS / "Corefile").read_text()
    text = text.replace(":53 {\n", f":{address[1]} {{\n    bind {address[0]}\n").replace("DNS_SERVICE_IP", upstream)
    corefile, log = api.folder / "Corefile", api.folder / "coredns.log"
    corefile.write_text(text)
    command = [require_client("coredns"), "-conf", str(corefile)]
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env={})  # noqa: S603

    def ready() -> bool:
        assert process.poll() is None, f"CoreDNS exited:\n{log.read_text()}"
        return bool(query_dns(address, "dns-version.cluster.local.", "TXT", timeout_s=1).answers)

    try:
        eventually(ready, 60, "CoreDNS")
        yield
    finally:
        process.kill()
        process.wait()
