"""The pod of a node in Kubernetes, as its Raft address names it, and the commands for it in remedies. No I/O."""

from collections.abc import Iterable
from typing import NamedTuple

from discovery.base.access import join_token


class NodePod(NamedTuple):
    """A pod of the Helm chart or of the plain manifests. ``domain`` is like ``svc.cluster.local``."""

    name: str
    namespace: str
    domain: str

    @property
    def release(self) -> str:
        """The name of the StatefulSet, which is the prefix of all other names."""
        return self.name.rpartition("-")[0]

    @property
    def dns_service(self) -> str:
        """The name of the Service for DNS."""
        return f"{self.release}-dns"

    @property
    def kubectl(self) -> str:
        """The start of a command in the pod's namespace."""
        return f"kubectl -n {self.namespace}"

    @property
    def kubectl_exec(self) -> str:
        """The start of a command that runs in the pod."""
        return f"{self.kubectl} exec -i {self.name}"


def first(raft_addresses: Iterable[str]) -> NodePod | None:
    """Return the first pod among some members, or ``None`` if all run on hosts."""
    address = min(filter(join_token.is_pod_address, raft_addresses), default="")
    if not address:
        return None
    name, _service, namespace, domain = address.partition(":")[0].split(".", 3)
    return NodePod(name, namespace, domain.rstrip("."))
