"""Ask the configured servers for the cluster's status, and prefer one that knows a leader."""

import functools
import itertools
import os
import re
from collections.abc import Iterator
from http import HTTPStatus

from discovery.base.system import threads
from discovery.cli.common import decoding, output
from discovery.client.http import API, Client, Response, Unreachable
lazy from discovery.api.schema.responses.cluster import Cluster
lazy from discovery.base.config import default_files


def get_cluster(client: Client) -> Response:
    """Return the cluster status from a server that knows a leader, or from any server if none does.

    A partitioned node reports its peers as dead, so its view is the last resort.
    """
    *_, best = cluster_views(client)
    return best


def cluster_views(client: Client) -> Iterator[Response]:
    """Yield the first cluster status that arrives and, if it has no leader, the first that has one. Exit without any.

    Unless the first server knows a leader, all others are asked at once, also while the caller handles a status.
    """
    first, *others = client.server_list.configured
    own = _ask_for_cluster(client, first)
    has_leader = isinstance(own, Response) and own.ok and decoding.decode(own, Cluster).leader
    later = threads.as_completed(functools.partial(_ask_for_cluster, client), () if has_leader else others)

    has_yielded = False
    refusal: Response | None = None
    reasons = []
    for result in itertools.chain([own], later):
        if isinstance(result, Unreachable):
            reasons.append(str(result).partition("\n")[2])
        elif not result.ok:
            # A node's 401 says more than the 503 of an edge that cannot verify the token.
            if refusal is None or result.status == HTTPStatus.UNAUTHORIZED:
                refusal = result
        elif decoding.decode(result, Cluster).leader:
            yield result
            return
        elif not has_yielded:
            has_yielded = True
            yield result
    if has_yielded:
        return
    if refusal is not None:
        output.require_success(refusal)
    is_stopped = re.search(r"//(127\.0\.0\.1|localhost):\d+: Connection refused", reasons[0])
    hint = _how_to_start() if is_stopped else ""
    output.fail("\n".join(["no server answered", *reasons]), hint=hint)


def _how_to_start() -> str:
    if default_files.has_unit():
        return "start this host's daemon: `systemctl start discovery`"
    if os.path.exists(default_files.own(os.environ).config):
        return "start this host's daemon: repeat its `discovery init` or `discovery join` command"
    return "if this host has a node or an edge, start it. To create a cluster, run `discovery init`"


def _ask_for_cluster(client: Client, server: str) -> Response | Unreachable:
    with Client([server], client.token, client.timeout_s) as node:
        try:
            return node.send("GET", f"{API}cluster", failover_on=frozenset())
        except Unreachable as error:
            return error
