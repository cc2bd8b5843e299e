"""The ID and the address of an instance that is registered without ``--id`` or ``--address``.

The ID is chosen so that it never replaces another instance unnoticed. The server chooses the address: the one that its
agent advertises for a client on the same host, and otherwise the one that the request came from. At the external URL,
which hides that, the command states the one from which it reaches the URL.
"""

import contextlib
import json
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

import msgspec

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.problems import ProblemView
from discovery.base import limits
from discovery.base.errors import EXTERNAL_ADDRESS_RULE
from discovery.base.system.host import has_address, source_address
from discovery.base.validation import address_rules
from discovery.cli.common import decoding, output
from discovery.client.http import Body, Client, Response, Unreachable, with_query
from discovery.client.protocol import CONNECT_TIMEOUT_S
from discovery.client.service_names import Service


@dataclass(frozen=True)
class IdChoice:
    """The id to register under.

    Args:
        previous: the instance that has this id, if it is known.
        revision: the revision that the choice depends on (0: the id is free), or ``None`` if it depends on none.
        neighbor: the instance with another address that has the default id.
    """

    id: str
    previous: InstanceView | None
    revision: int | None = None
    neighbor: InstanceView | None = None


def default_id(ports: Sequence[Mapping[str, Any]], host: str = "") -> str:
    """Return the default instance id: the host name and the first port, which stay the same across restarts."""
    name = re.sub(r"[^A-Za-z0-9-]", "-", (host or socket.gethostname() or "host").split(".")[0]).strip("-").lower()
    suffix = f"-{ports[0]['port']}" if ports else ""
    return (name[: limits.LABEL_CHARS_MAX - len(suffix)] or "host") + suffix


def choose_id(
    client: Client,
    service: Service,
    instance_id: str | None,
    addresses: Sequence[str | Mapping[str, str]],
    ports: Sequence[Mapping[str, Any]],
    strong: bool,
) -> IdChoice:
    """Return ``instance_id`` if it is given; else ``HOST-PORT``, or ``ADDRESS-PORT`` if another address has that id."""

    def fetch(id: str) -> tuple[InstanceView | None, int | None]:
        query = {"consistency": "strong" if strong else None}
        response = client.get(with_query(service.path("instances", id), query))
        if response.status == HTTPStatus.OK:
            instance = decoding.decode(response, InstanceView)
            return instance, instance.revision
        return None, 0 if response.status == HTTPStatus.NOT_FOUND else None

    host_id = instance_id or default_id(ports)
    holder, revision = fetch(host_id)
    if instance_id or not addresses:
        return IdChoice(host_id, holder)
    wanted = [address_rules.canonical_host(item if isinstance(item, str) else item["address"]) for item in addresses]
    if holder is not None and not set(wanted).isdisjoint(holder.addresses):
        return IdChoice(host_id, holder, revision)
    address_id = default_id(ports, re.sub(r"[.:]", "-", wanted[0]))
    if (own := fetch(address_id)[0]) is not None:
        return IdChoice(address_id, own)
    if holder is None or _has_moved(holder.addresses, wanted):
        return IdChoice(host_id, holder, revision)
    return IdChoice(address_id, None, neighbor=holder)


def _has_moved(old: Sequence[str], new: Sequence[str]) -> bool:
    """Return whether this host has one of the new addresses and none of the old ones."""
    return any(map(has_address, new)) and not any(map(has_address, old))


def report_id(choice: IdChoice, registered: InstanceView) -> None:
    """Say on stderr if the registration replaced a different endpoint, or did not get the default id."""
    if choice.neighbor is not None:
        output.note(
            f"note: {output.instance_name(choice.neighbor)} is at {_endpoint(choice.neighbor)} and was kept; "
            f"to replace it instead, deregister {output.instance_name(registered)} "
            f"and pass --id {choice.neighbor.id}"
        )
    elif choice.previous is not None and _endpoint(choice.previous) != _endpoint(registered):
        output.note(
            f"note: replaced {output.instance_name(choice.previous)}, which was at {_endpoint(choice.previous)}; "
            "to keep both, give each its own --id"
        )


def _endpoint(view: InstanceView) -> str:
    return f"{output.addresses(view)} {output.ports(view.ports)}".strip()


def demanded_address(response: Response) -> str | None:
    """Return this host's address if a node at the external URL has refused a registration for lack of one."""
    if response.status != HTTPStatus.BAD_REQUEST:
        return None
    try:
        problem = msgspec.json.decode(response.body, type=ProblemView)
    except ValueError:
        return None
    if not any(fault.rule == EXTERNAL_ADDRESS_RULE for fault in problem.errors or ()):
        return None
    url = urlsplit(response.server)
    return source_address(url.hostname or "", url.port or 443)


class RegisteringClient(Client):
    """A client that states its address if the server demands that, and remembers the registered address."""

    address: str = ""
    """The first address of the last successful registration, or empty."""

    def send(
        self, method: str, path: str, body: Body = None, headers: Mapping[str, str] | None = None, **options: Any
    ) -> Response:
        """Send a request like :meth:`Client.send`."""
        response = super().send(method, path, body, headers, **options)
        if method != "PUT" or not isinstance(body, bytes):
            return response
        if address := demanded_address(response):
            body = json.dumps(json.loads(body) | {"addresses": [address]}).encode()
            response = super().send(method, path, body, headers, **options)
        with contextlib.suppress(ValueError, LookupError):
            self.address = msgspec.json.decode(response.body, type=InstanceView).addresses[0]
        return response

    def find_address(self, path: str) -> str:
        """Return :attr:`address`, or else the one with which a cut-off agent has queued the instance. Thread-safe."""
        agent = self.server_list.local
        if self.address or not self.server_list.has_failed(agent):
            return self.address
        with contextlib.suppress(Unreachable, ValueError, LookupError):
            with Client([agent], self.token, CONNECT_TIMEOUT_S, self.token_file) as reader:
                address = msgspec.json.decode(reader.get(path).body, type=InstanceView).addresses[0]
            if has_address(address):  # another host may have the same instance ID
                return address
        return ""
