"""TCP, HTTP and gRPC probes, with or without TLS.

Every connection goes to an IP address that the allowlist has just approved; a name is never resolved a second time.
Whatever the target does, a probe ends within its timeout, reads a bounded number of bytes and stores none of them. Its
result contains no text from the target.
"""

import asyncio
import os
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from discovery import __version__
from discovery.base.model import Check
from discovery.base.system import resources
from discovery.base.validation import health_rules
from discovery.cluster.catalog.checks import urls
from discovery.cluster.catalog.checks.allowlist import NO_PRIVILEGES, Allowlist, Privileges
from discovery.cluster.catalog.checks.results import ProbeResult
from discovery.host.checks import grpc_health
from discovery.host.checks.http_messages import encode_request
from discovery.host.checks.http_probe import HttpProbe
from discovery.host.checks.resolver import Resolver

REFUSED: Final = "connection refused"
INVALID_RESPONSE: Final = "invalid response"
REDIRECTS_MAX: Final = 10  # as in Consul
_REDIRECTS: Final = (301, 302, 303, 307, 308)


class _ProbeError(Exception):
    """A probe ended without a connection."""

    def __init__(self, error: str, *, forbidden: bool = False) -> None:
        super().__init__(error)
        self.result = ProbeResult("critical", error, forbidden=forbidden)


class Prober:
    """The prober of one agent. It sends the agent's name to HTTP servers in ``User-Agent``."""

    def __init__(self, agent: str, allowlist: Allowlist, resolver: Resolver | None = None) -> None:
        self._user_agent: Final = f"discovery/{__version__} (health check by {agent})"
        self._allowlist: Final = allowlist
        self._resolver: Final = resolver or Resolver()
        self._contexts: Final[dict[tuple[bool, bool], asyncio.Future[ssl.SSLContext]]] = {}

    async def attempt(
        self,
        check: Check,
        host: str,
        privileges: Privileges = NO_PRIVILEGES,
        *,
        redirects: bool = False,
        same_host: bool = False,
    ) -> ProbeResult:
        """Run one probe of ``host``, an IP address or a host name.

        With ``redirects``, it follows HTTP redirects, and with ``same_host`` it fails at one to another host.

        Raises:
            Shortage: this host lacks the resources for the probe.
        """
        try:
            if check.type == "grpc":
                grpc_health.load_library()
            async with asyncio.timeout(check.timeout_ms / 1000):
                if check.type in ("http", "https"):
                    return await self._http(check, host, privileges, redirects, same_host)
                error = await self._stream(check, host, privileges)
        except _ProbeError as failure:
            return failure.result
        except TimeoutError:
            error = f"timed out after {check.timeout_ms / 1000:g} s"
        except ssl.SSLCertVerificationError as problem:
            error = f"cannot verify the TLS certificate: {problem.verify_message}"
        except ssl.SSLError as problem:
            error = f"TLS failed: {(problem.reason or 'unknown error').lower().replace('_', ' ')}"
        except OSError as problem:
            resources.raise_if_shortage(problem)
            error = os.strerror(problem.errno).lower() if problem.errno else "connection failed"
        except ValueError:
            error = INVALID_RESPONSE
        except ImportError as problem:
            error = f"cannot load the package h2 ({problem}); install it"
        return ProbeResult("critical" if error else "passing", error)

    async def _stream(self, check: Check, host: str, privileges: Privileges) -> str:
        """Run a TCP or gRPC probe, and return its error or an empty string."""
        if check.type == "grpc":
            reader, writer = await self._connect(asyncio.open_connection, check, host, privileges)
            try:
                return await grpc_health.check(reader, writer, urls.authority(check, host), check.service)
            finally:
                _close(writer.transport)
        connect = partial(asyncio.get_running_loop().create_connection, asyncio.Protocol)
        transport, _ = await self._connect(connect, check, host, privileges)
        # The kernel can connect a local port to itself when nothing listens on it.
        local = transport.get_extra_info("sockname")
        self_connected = local is not None and local == transport.get_extra_info("peername")
        _close(transport)
        return REFUSED if self_connected else ""

    async def _http(
        self, check: Check, host: str, privileges: Privileges, redirects: bool, same_host: bool
    ) -> ProbeResult:
        peer, deadline = "", asyncio.get_running_loop().time() + check.timeout_ms / 1000

        def connect(protocol: Callable[[], HttpProbe], address: str, port: int, **options: Any) -> Awaitable[Any]:
            nonlocal peer
            peer = address
            return asyncio.get_running_loop().create_connection(protocol, address, port, **options)

        for _ in range(REDIRECTS_MAX):
            request = encode_request(check, urls.authority(check, host), self._user_agent)
            protocol = partial(HttpProbe, request, deadline)
            transport, probe = await self._connect(partial(connect, protocol), check, host, privileges)
            try:
                status, location = await probe.response()
            finally:
                _close(transport)
            if not (redirects and location and status in _REDIRECTS):
                if status in check.warning_statuses:
                    return ProbeResult("warning", http_status=status)
                return ProbeResult("passing" if 200 <= status < 300 else "critical", http_status=status)
            if not (ip_address(peer).is_loopback or privileges.own_address in (host, peer)):
                privileges = Privileges(
                    own_address=privileges.own_address
                )  # another host must not choose a loopback URL
            check = _next_hop(check, host, status, location)
            if same_host and check.target != host:
                raise _ProbeError("redirected to another host; with check_targets or in a container, that is forbidden")
            host = check.target
        raise _ProbeError(f"stopped after {REDIRECTS_MAX} redirects")

    async def _connect[Connection](
        self, connect: Callable[..., Awaitable[Connection]], check: Check, host: str, privileges: Privileges
    ) -> Connection:
        """Connect to the first allowed address of ``host`` that accepts. The addresses share the check's timeout."""
        addresses = await self._allowed_addresses(host, privileges)
        options: dict[str, Any] = {}
        if check.type == "https" or check.tls:
            options = {"ssl": await self._context(check), "server_hostname": check.tls_server_name or host}
        errors: list[OSError] = []
        for position, address in enumerate(addresses, 1):
            try:
                if position == len(addresses):
                    return await connect(address, check.port, **options)
                async with asyncio.timeout(check.timeout_ms / 1000 / len(addresses)):
                    return await connect(address, check.port, **options)
            except ssl.SSLError:
                raise
            except OSError as error:
                resources.raise_if_shortage(error, address)
                errors.append(error)
        try:
            raise errors[0]
        finally:
            errors.clear()  # the traceback refers to this list

    async def _allowed_addresses(self, host: str, privileges: Privileges) -> list[str]:
        addresses = await self._resolver.resolve(host)
        if not addresses:
            raise _ProbeError("cannot resolve the host name")
        is_own = host == privileges.own_address  # the agent may advertise a name
        rules = [
            self._allowlist.violation(address, Privileges(privileges.loopback, address) if is_own else privileges)
            for address in addresses
        ]
        if None not in rules:
            hint = "" if "checks.allow" in str(rules[0]) else " (see checks.allow)"
            raise _ProbeError(f"{addresses[0]} {rules[0]}{hint}", forbidden=True)
        return [address for address, rule in zip(addresses, rules, strict=True) if rule is None]

    async def _context(self, check: Check) -> ssl.SSLContext:
        """Return the TLS context of a check. The first use loads the system's CA certificates in a thread."""
        key = (not check.tls_skip_verify, check.type == "grpc")
        loading = self._contexts.get(key)
        if loading is None or (loading.done() and loading.exception()):
            self._contexts[key] = asyncio.get_running_loop().run_in_executor(None, _create_context, *key)
        return await asyncio.shield(self._contexts[key])


def _create_context(verify: bool, http2: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if verify:
        context.load_default_certs()
        resources.require_spare_file()
    else:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if http2:
        context.set_alpn_protocols(["h2"])
    return context


def _next_hop(check: Check, host: str, status: int, location: str) -> Check:
    try:
        hop = urls.redirected(check, host, status, location)
    except ValueError:
        raise _ProbeError("redirected to an invalid URL") from None
    if health_rules.check("", Check("http", hop.port, path=hop.path)):
        raise _ProbeError("redirected to an invalid URL")
    return hop


def _close(transport: asyncio.WriteTransport) -> None:
    """Close a connection without waiting for the peer, which could otherwise keep the socket open."""
    if transport.is_closing():
        return
    if transport.get_extra_info("sslcontext") is not None:
        transport.close()  # sends close_notify
    transport.abort()
