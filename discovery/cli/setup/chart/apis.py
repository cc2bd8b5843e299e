"""Requests to the Kubernetes API server and to the nodes, and the handling of their failures."""

import base64
import contextlib
import json
import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import httpx2
import msgspec

from discovery.base.kubernetes import kubeconfig
from discovery.base.kubernetes.transport import Transport
from discovery.cli.setup.errors import SetupError
from discovery.client.http import Client, Response
from discovery.client.problem import format_problem

logger: Final = logging.getLogger(__name__)


def kubernetes(method: str, target: str, body: object = None) -> Any:
    """Send a request to the Kubernetes API server, and return the decoded response."""
    api = kubeconfig.find(None, None, None, None)
    try:
        return json.loads(Transport(api).request(method, target, timeout_s=10, body=body))
    except httpx2.TransportError as error:
        raise SetupError(f"cannot reach the Kubernetes API server: {error}") from None


def own_node() -> Client:
    """Return a client of the node in this pod."""
    return Client([os.environ["DISCOVERY_SERVER"]], token_file=Path(os.environ["DISCOVERY_TOKEN_FILE"]))


def registry(node: Client, method: str, target: str, body: object = None) -> Response:
    """Send a request to a node, and return its successful response. Raises SetupError or Unreachable."""
    encoded = None if body is None else json.dumps(body).encode()
    response = node.send(method, target, encoded)
    if not response.ok:
        raise SetupError(format_problem(response))
    return response


def decode[Body](response: Response, type: type[Body]) -> Body:
    """Return the body of a node's response as ``type``. Raises SetupError."""
    try:
        return msgspec.json.decode(response.body, type=type)
    except ValueError as error:
        raise SetupError(f"cannot decode the response of {response.server}: {error}") from error


def read[Body](node: Client, target: str, type: type[Body]) -> Body:
    """Return a node's response to a GET as ``type``. Raises SetupError or Unreachable."""
    return decode(registry(node, "GET", target), type)


class Field:
    """A field of a Secret or a ConfigMap. Writing it fails if the object has changed since it was read."""

    def __init__(self, target: str, name: str) -> None:
        self._target = target
        self._name = name
        self._object = kubernetes("GET", target)
        self._is_secret = self._object["kind"] == "Secret"
        stored = self._object.get("data", {}).get(name, "")
        self.text: str = base64.b64decode(stored).decode() if self._is_secret else stored

    def write(self, text: str) -> None:
        if text != self.text:
            section = "stringData" if self._is_secret else "data"
            kubernetes("PUT", self._target, self._object | {section: {self._name: text}})
            self.text = text
            logger.info("updated %s", self._target)


@contextlib.contextmanager
def updating(subject: str, errors: list[str]) -> Iterator[None]:
    """Log and collect any failure. An exit of this container would take the node out of its Services."""
    try:
        yield
    except Exception as error:
        logger.warning("cannot update %s, retrying: %s", subject, error)
        errors.append(f"cannot update {subject}: {error}")
