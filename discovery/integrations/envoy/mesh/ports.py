"""Reserve the ports of a sidecar on this host, and find out where the command listens."""

import contextlib
import socket
from collections.abc import Iterable, Mapping
from typing import Final

from discovery.base.access import mesh
from discovery.base.syntax import inputs
from discovery.base.system import proc_sockets
from discovery.integrations.envoy.mesh import SidecarError
from discovery.integrations.envoy.mesh.envoy_config import LOOPBACK
from discovery.integrations.envoy.mesh.plan import PortPlan


class Ports:
    """The ports that Envoy will listen on. Raises :class:`SidecarError` if one is not available.

    Args:
        previous: the mesh ports of the last run, which are kept if they are free.

    Attributes:
        any_address: the wildcard address to listen on: ``::`` if the kernel has IPv6, or else ``0.0.0.0``.
        inbound: the mesh port for each plain port, by name.
    """

    def __init__(self, plan: PortPlan, previous: Mapping[str, int]) -> None:
        self.any_address: Final = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104
        self.inbound: Final[dict[str, int]] = {}
        with contextlib.ExitStack() as self._claims:
            self._reserve_all(plan, previous)
            self.close: Final = self._claims.pop_all().close  # lets other sidecars choose these ports

    def _reserve_all(self, plan: PortPlan, previous: Mapping[str, int]) -> None:
        for local, upstream in plan.upstreams.items():
            port = "" if local in plan.unnamed else f":{upstream.port}"
            self._reserve(LOOPBACK, [local], f"--upstream {upstream.service}{port}")
        if plan.metrics:
            self._reserve(self.any_address, [plan.metrics], f"--port {mesh.METRICS_PORT}")
        for name in plan.plain:
            numbers = [plan.fixed[name]] if name in plan.fixed else plan.candidates(name, previous.get(name))
            self.inbound[name] = self._reserve(self.any_address, numbers, f"--port {mesh.PORT_PREFIX}{name}")

    def _reserve(self, host: str, numbers: Iterable[int], option: str) -> int:
        """Reserve the first of ``numbers`` that is free, and return it. An error recommends the flag ``option``.

        The port itself must stay free for Envoy to bind. The reservation is therefore an abstract Unix socket that is
        named after the port, which keeps two sidecars that start together from choosing the same one.
        """
        problem, is_ipv6 = "", ":" in host
        for number in numbers:
            claim = socket.socket(socket.AF_UNIX)
            try:
                claim.bind(f"\0discovery-mesh-port-{number}")
                family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
                socket.create_server((host, number), family=family, dualstack_ipv6=is_ipv6).close()
            except OSError as error:
                claim.close()
                problem = f"port {number}: {str(error.strerror).partition(' (')[0].lower()}"
            else:
                self._claims.enter_context(claim)
                return number
        raise SidecarError(f"cannot listen on {problem}; choose a free port with {option}=N")


def exposed(port: int) -> list[str]:
    """Return the sockets that listen on a TCP port at an address other than loopback."""
    with contextlib.suppress(OSError):
        public = (each for each in proc_sockets.listeners() if each.port == port and not each.is_loopback)
        return [inputs.join_host_port(str(each.address), port) for each in public]
    return []
