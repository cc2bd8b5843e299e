"""``discovery sync kubernetes``: the Services of a Kubernetes cluster in the registry."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from discovery import model
from discovery.cli.common import options
from discovery.client.http import Client, Unreachable
from discovery.core import validation
from discovery.kubernetes import kubeconfig as access
from discovery.kubernetes.cache import ObjectCache
from discovery.kubernetes.convert import ANSWER_MODES, AnswerMode
from discovery.kubernetes.objects import Resource
from discovery.kubernetes.reflector import Reflector
from discovery.kubernetes.sync import Sync

TTL_S: Final = 60.0
RESOURCES: Final[tuple[Resource, ...]] = ("services", "endpointslices")


@click.group()
def sync() -> None:
    """Carry other registries over into this one."""


def _validate_label(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if not model.is_label(value):
        raise click.BadParameter(f"{value!r} {validation.LABEL_RULE}")
    return value


def _validate_ttl(ctx: click.Context, param: click.Parameter, value: float) -> float:
    if faults := validation.ttl(round(value * 1000)):
        raise click.BadParameter(validation.summary(faults))
    return value


@sync.command(
    epilog="""\b
Examples:
  discovery sync kubernetes                                  in a pod with a service account
  discovery sync kubernetes --api http://127.0.0.1:8001      beside `kubectl proxy`
  discovery sync kubernetes --kubeconfig FILE --cluster blue --namespace shop
  kubectl config view --raw --minify --flatten -o json > FILE

\b
Runs until it is ended. Needs get, list and watch on services and endpointslices. What it
registered hangs on its lease: it goes --ttl after this process has died, and at once when
it is gone from Kubernetes. Run two for availability; they share leases and write the same."""
)
@click.option("--api", metavar="URL", help="API server, without a kubeconfig")
@click.option(
    "--kubeconfig", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE", help="A kubeconfig, as JSON"
)
@click.option(
    "--api-token-file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Bearer token for the API server",
)
@click.option("--api-ca", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE", help="Its CA's certificates")
@click.option(
    "--cluster",
    default="kubernetes",
    show_default=True,
    callback=_validate_label,
    metavar="NAME",
    help="Name of the cluster: begins every instance id, so that two clusters keep apart",
)
@click.option("--namespace", "-n", "namespaces", multiple=True, metavar="NS", help="Only this one (repeat)  [all]")
@click.option(
    "--exclude", multiple=True, default=("kube-system",), show_default=True, metavar="NS", help="Not this one (repeat)"
)
@click.option("--selector", default="", metavar="LABELS", help="Only Services with these labels, as kubectl takes them")
@click.option(
    "--answer",
    type=click.Choice(ANSWER_MODES),
    default="endpoints",
    show_default=True,
    help="Where a Service's name leads: to its pods, its cluster IP, or its load balancer",
)
@click.option(
    "--ttl",
    "ttl_s",
    type=options.Duration(),
    default=TTL_S,
    show_default=True,
    callback=_validate_ttl,
    metavar="S",
    help="Lease of all that is registered",
)
@options.servers_with_token_file
def kubernetes(
    api: str | None, kubeconfig: Path | None, api_token_file: Path | None, api_ca: Path | None, cluster: str,
    namespaces: Sequence[str], exclude: Sequence[str], selector: str, answer: AnswerMode, ttl_s: float,
    servers: Sequence[str], token_file: Path | None,
) -> None:  # fmt: skip
    """Keep the registry in step with the Services and EndpointSlices of a Kubernetes cluster."""
    try:
        way = access.find(api, kubeconfig, api_token_file, api_ca)
    except access.KubeconfigError as problem:
        raise click.UsageError(str(problem)) from problem
    scopes = tuple(dict.fromkeys(namespaces)) or ("",)
    store = ObjectCache(scopes, set(exclude) - set(namespaces))
    for scope in scopes:
        for resource in RESOURCES:
            chosen = selector if resource == "services" else ""
            Reflector(way, resource, store, _log, namespace=scope, selector=chosen).start()
    stopped = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopped.set())
    _log(f"following {way.url} as cluster {cluster}")
    with Client(servers, token_file=token_file) as client:
        Sync(client, store, cluster, answer, ttl_s, _log, unreachable=Unreachable).run(stopped.is_set)
    sys.exit(0)


def _log(text: str) -> None:
    click.echo(f"discovery sync kubernetes: {text}", err=True)
