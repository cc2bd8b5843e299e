"""Keep a sidecar's certificate, callers and endpoints current. No I/O: requests are operations, and time is passed in.

A *step* is an operation that updates files and returns the seconds until it is due again.
"""

import json
import math
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from discovery.base.access import mesh
from discovery.base.errors import InvalidInput
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system import atomic_file
from discovery.client import errors
from discovery.client.cache_state import CacheState
from discovery.client.instance import Instance
from discovery.client.operations import SERVER_TIMEOUT_S
from discovery.client.protocol import Clock, Operation, Request, Response, Sleep, Unreachable
from discovery.client.service_names import Service
from discovery.integrations.envoy.documents import Document
from discovery.integrations.envoy.mesh import envoy_config
from discovery.integrations.envoy.mesh.folder import Folder
from discovery.integrations.envoy.mesh.plan import Upstream
from discovery.security import ca, identity

CHECK_S: Final = 10.0  # the longest pause between checks. It is short, because timers stop in a suspended host
RETRY_S_MAX: Final = 3.0
REFUSAL_S: Final = 2.0  # how long a token may be refused, while a new one is replicated or written to its file
RETURN_S: Final = 10.0  # the time that instances get to register again after an outage
_SIGN_TIMEOUT_S: Final = 10.0

Step = Callable[[], Operation[float]]


class Task:
    """A step that is repeated forever, with a backoff after failures. It logs the start and the end of an outage.

    Args:
        what: the purpose of the step for messages, such as "get a certificate for default/web".

    Attributes:
        has_run: whether the first attempt has ended.
        error: the error of the last attempt, or ``None`` if it succeeded.
        log: receives messages for the user.
    """

    def __init__(self, what: str, step: Step, log: Callable[[str], None]) -> None:
        self.what, self._step, self.log = what, step, log
        self.has_run = False
        self.error: Exception | None = None

    def repeat(self) -> Operation[None]:
        """Run the step whenever it is due, or the runner is woken."""
        failures = 0
        while True:
            try:
                delay_s = yield from self._step()
            except (Unreachable, errors.DiscoveryError, OSError) as error:
                failures += 1
                delay_s = retry_delay_s(failures, RETRY_S_MAX)
                self._record(errors.Unavailable(str(error)) if isinstance(error, Unreachable) else error)
            else:
                failures = 0
                self._record(None)
            yield Sleep(delay_s)

    def _record(self, error: Exception | None) -> None:
        if type(error) is not type(self.error):
            self.log(f"can {self.what} again" if error is None else f"cannot {self.what}, retrying: {error}")
        self.error, self.has_run = error, True


def _call(method: str, path: str, body: object = None, timeout_s: float = SERVER_TIMEOUT_S) -> Operation[Response]:
    """Send a request once. Raises Unreachable, Unavailable, RequestRejected."""
    response: Response = yield Request(method, path, None if body is None else json.dumps(body).encode(), {}, timeout_s)
    if not response.ok:
        rejection = errors.rejection(response)
        raise errors.Unavailable(str(rejection)) if errors.is_temporary(response) else rejection
    return response


def _describe(pem: bytes) -> ca.Description | None:
    """Describe the first certificate in a file, unless that is missing or damaged."""
    try:
        return ca.describe(pem)[0]
    except InvalidInput:
        return None


class Certificate:
    """The certificate, key and CA files of the service.

    They are renewed at each start, after the delay that the server sent with the certificate, and when the cluster's
    CAs change.

    Args:
        clock: returns Unix time, which unlike monotonic time advances while the host is suspended.
        on_change: called after the files were replaced.
        avoid: called with a server whose certificate is not valid by this host's clock, so that another is tried next.

    Attributes:
        begins: the Unix time from which the certificate is valid.
        expires: the Unix time at which the certificate expires, or ``None`` if there is none.
    """

    def __init__(
        self,
        service: Service,
        folder: Folder,
        clock: Clock,
        on_change: Callable[[], None],
        avoid: Callable[[str], None],
    ) -> None:
        self._on_change, self._avoid = on_change, avoid
        self._path, self._folder, self._clock = service.path("identity"), folder, clock
        self._signed_at = self._renew_at = -math.inf
        self._check_s = CHECK_S
        held = self._held()
        self.begins = 0.0 if held is None else held.begins
        self.expires = None if held is None else held.expires

    def _held(self) -> ca.Description | None:
        """Describe the certificate in the folder, if the files are complete."""
        has_authorities = self._folder.saved.version and _describe(self._folder.read(mesh.CA_FILE))
        return _describe(self._folder.read(mesh.IDENTITY_FILE)) if has_authorities else None

    def step(self) -> Operation[float]:
        """Renew the certificate if that is due."""
        is_current = self._signed_at <= self._clock() < self._renew_at  # the clock may also have been set back
        if not is_current or self._held() is None or (yield from self._is_outdated()):
            yield from self._renew()
        return max(0.0, min(self._check_s, self._renew_at - self._clock()))

    def _is_outdated(self) -> Operation[bool]:
        """Return whether the cluster's CAs have changed since the last renewal. Return false if that is unknown."""
        try:
            response = yield from _call("GET", self._path)
            with errors.parsing(response):
                return bool(response.json()["version"] != self._folder.saved.version)
        except Unreachable, errors.DiscoveryError:
            return False

    def _renew(self) -> Operation[None]:
        key, request = ca.new_request()
        response = yield from _call("POST", self._path, {"csr": request}, _SIGN_TIMEOUT_S)
        with errors.parsing(response):
            fields = response.json()
            chain, authorities, version = fields["certificate"].encode(), fields["ca"].encode(), str(fields["version"])
            renew_s, check_s = float(fields["renew_after"]), float(fields["check_after"])
            if (signed := _describe(chain)) is None:
                raise ValueError("no certificate")
        if not signed.begins <= (now := self._clock()) < signed.expires:
            self._avoid(response.server)
            raise errors.Unavailable(
                f"the certificate from {response.server} is not valid now: compare `date -u` here and on the nodes"
            )
        # A node without a leader issues short-lived certificates. Keep the current one if it is valid for longer.
        held = self._held() if version == self._folder.saved.version else None
        if held is None or held.begins > now or not signed.expires < held.expires <= now + identity.LIFETIME_S:
            self._folder.write(mesh.CA_FILE, authorities, atomic_file.PUBLIC)
            self._folder.write(mesh.IDENTITY_FILE, chain + key.encode())
            self._folder.write(mesh.CHAIN_FILE, chain, atomic_file.PUBLIC)
            self._folder.save(version=version, distrusted=fields.get("distrusted") or self._folder.saved.distrusted)
            self.begins, self.expires = signed.begins, signed.expires
            self._on_change()
        self._signed_at, self._check_s = now, min(check_s, CHECK_S)
        self._renew_at = now + min(renew_s, (signed.expires - now) / 2)  # the node's clock may be behind


class Decision(NamedTuple):
    """The callers that a sidecar admits, and the other changing values from which Envoy's files are written.

    Attributes:
        allowed: the service's ``allow_from``, or ``None`` while it is unknown.
        is_open: whether callers may open new connections.
        kept: former entries of ``allow_from`` that a wildcard now covers, such as ``a/web`` after a change to ``a/*``.
            They keep their filter chains, because removing one would close the connections of an allowed caller.
        is_refused: whether the servers refuse the sidecar's token. The mesh ports are then closed, so that callers
            retry at other instances.
        distrusted: the last CA that was distrusted. A change closes all connections.
        raw: see :attr:`.PortPlan.raw`.
    """

    allowed: tuple[str, ...] | None
    is_open: bool
    kept: tuple[str, ...] = ()
    is_refused: bool = False
    distrusted: str = ""
    raw: frozenset[str] = frozenset()

    @property
    def entries(self) -> tuple[str, ...]:
        """The entries that have a filter chain."""
        return (*(self.allowed or ()), *self.kept)

    def includes(self, other: Decision) -> bool:
        """Return whether this decision allows all that ``other`` does, so that a change to it denies nobody."""
        admits_all = all(mesh.admitting_entry(self.allowed or (), entry) for entry in other.entries)
        return admits_all and self.is_open >= other.is_open and self.distrusted == other.distrusted


class Admission:
    """The service's ``allow_from`` as a sidecar knows it, and the rules for the times when it may be out of date.

    During an outage, the last known list applies, but only until the sidecar's own certificate expires. The sidecar
    then refuses new connections. It cannot rely on callers to reject the expired certificate, because a caller that was
    denied during the outage could skip that check.

    If the servers refuse the sidecar's token, all callers are denied. This is not treated as an outage, because the
    operator who revoked the token may have changed the list too.

    Attributes:
        allowed: the list, or ``None`` if it is unknown, which denies everyone.
    """

    def __init__(self, saved: tuple[str, ...] | None) -> None:
        self.allowed = saved
        self._kept: tuple[str, ...] = ()
        self._confirmed_at = self._lapsed_at = -math.inf
        self._refused_at: float | None = None
        self._is_refused = False

    def report(self, allowed: tuple[str, ...], now: float, *, is_current: bool) -> None:
        """Record the list that a server has sent.

        Args:
            is_current: whether the server has a leader. If not, its list may be older than the known one, so it is used
                only if none is known.
        """
        if is_current or self.allowed is None:
            former = {*(self.allowed or ()), *self._kept}.difference(allowed)
            self._kept = tuple(sorted(entry for entry in former if mesh.admitting_entry(allowed, entry)))
            self.allowed = allowed
        if is_current:
            self._confirmed_at, self._refused_at, self._is_refused = max(now, self._lapsed_at), None, False

    def refuse(self, at: float) -> bool:
        """Record that a server refused the token at the monotonic time ``at``.

        Once the refusals have lasted for :data:`REFUSAL_S`, deny all callers. Return whether this call did so.
        """
        self._refused_at = at if self._refused_at is None else self._refused_at
        if is_denial := not self._is_refused and at - self._refused_at >= REFUSAL_S:
            self.allowed, self._kept, self._is_refused = (), (), True
        return is_denial

    def decide(self, expires: float | None, now: float) -> Decision:
        """Return the decision, given the Unix time at which the sidecar's certificate expires.

        After the certificate has expired, new connections are refused until there is a new one, and a server with a
        leader has also confirmed the list.
        """
        if expires is not None and now >= expires:
            self._lapsed_at = expires
            return Decision(self.allowed, is_open=False, kept=self._kept, is_refused=self._is_refused)
        return Decision(self.allowed, self._confirmed_at >= self._lapsed_at, self._kept, self._is_refused)


class Presence:
    """A reporter that logs why an upstream has no instance to call, and when it has one again.

    Envoy itself says only "no healthy upstream", whatever the cause.
    """

    def __init__(self, upstream: Upstream, log: Callable[[str], None]) -> None:
        self._upstream, self._log = upstream, log
        self._fault = ""

    def report(self, instances: Collection[Instance]) -> None:
        """Note the instances of the service, and log if the port has gone or come, or is missing for a new reason."""
        service, port = self._upstream
        if (fault := self._find_fault(instances)) != self._fault:
            state = f"has no instance: {fault}; see `discovery explain {service}`" if fault else "has an instance now"
            self._log(f"the upstream {service}:{port} {state}")
            self._fault = fault

    def _find_fault(self, instances: Collection[Instance]) -> str:
        names = {name for instance in instances for name in instance.ports}
        ports = sorted(name.removeprefix(mesh.PORT_PREFIX) for name in names if name.startswith(mesh.PORT_PREFIX))
        if not instances:
            return "none of the service is registered, so check its name or start it"
        if not ports:
            return "the service has only plain ports, so run it with --mesh and a --port"
        return "" if self._upstream.port in ports else f"its mesh ports are {', '.join(ports)}"


def raw_services(previous: frozenset[str], service: str, instances: Collection[Instance]) -> frozenset[str]:
    """Return :attr:`.PortPlan.raw` with ``service`` if one of its instances has an unnamed port, else without.

    A service without instances is left as it was, because nothing then shows which protocol it speaks.
    """
    if any(mesh.UNNAMED_META in instance.meta.items() for instance in instances):
        return previous | {service}
    return previous - {service} if instances else previous


def require_watch(watch: CacheState) -> None:
    """Raise the error of a watch, unless it is following a node that has a leader."""
    if (error := watch.error) is not None:
        raise error.with_traceback(None)


def fetch_endpoints(
    upstream: Upstream, folder: Folder, since_outage_s: Callable[[], float], last: list[Document]
) -> Operation[bool]:
    """Fetch the endpoints of an upstream, and write them to its file for Envoy.

    The server has already applied the upstream's traffic split and this host's locality. Just after an outage or a
    restore, it may list none of the known endpoints, although their instances are about to register again. For
    :data:`RETURN_S`, those endpoints then stay in the file beside any new ones, and Envoy's probes find out which work.

    Args:
        since_outage_s: returns the time since the watch of the upstream had an outage, which the request may outlast.
        last: the known endpoints. This function updates the list whenever it returns true.

    Returns:
        Whether the file now has only the server's endpoints. If not, the caller should fetch them again soon.
    """
    response = yield from _call("POST", "/v3/discovery:endpoints", {"resource_names": [upstream.resource]})
    with errors.parsing(response):
        document = envoy_config.endpoints(response.json()["resources"])
        groups = [group["lb_endpoints"] for resource in document["resources"] for group in resource["endpoints"]]
        new = [each for group in groups for each in group]
    if is_current := since_outage_s() >= RETURN_S or not set(map(_address, new)).isdisjoint(map(_address, last)):
        last[:] = new
    elif new:
        next(filter(None, groups)).extend(last)
    else:
        return False
    folder.write_json(envoy_config.endpoints_file(upstream), document)
    return is_current


def _address(endpoint: Document) -> str:
    return str(endpoint["endpoint"]["address"])
