"""Prepare the types that lightkube decodes, before several threads use them.

msgspec inspects a type when it first decodes it, and crashes the process if another thread uses the type during that
time. lightkube does not export all of its types, so this module makes it decode a list, an event and an error.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable
from typing import Any, Final

import httpx2
import lightkube
from lightkube.config.models import Cluster, User

_LIST: Final = b'{"items": [], "metadata": {}}'
_EVENTS: Final = b'{"type": "ADDED", "object": {"metadata": {}}}\n{"type": "ERROR", "object": {"code": 500}}\n'


def warm_up(resources: Iterable[Any]) -> None:
    """List and watch each resource against fixed responses in memory. No other thread may be using lightkube."""
    config = lightkube.KubeConfig.from_one(cluster=Cluster(server="http://localhost"), user=User())
    client = lightkube.Client(config, transport=httpx2.MockTransport(_respond), trust_env=False)
    with contextlib.closing(client):
        for resource in resources:
            list(client.list(resource))
            with contextlib.suppress(lightkube.ApiError):
                list(itertools.islice(client.watch(resource), 2))


def _respond(request: httpx2.Request) -> httpx2.Response:
    return httpx2.Response(200, content=_EVENTS if "watch" in request.url.params else _LIST)
