"""``discovery sync kubernetes``: mirror the Services of a Kubernetes cluster into the registry."""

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
from discovery.cli.common.command import CONNECTION_SECTION, Group
from discovery.client.http import Client, Unreachable
from discovery.core import validation
from discovery.kubernetes import kubeconfig as kubeconfigs
from discovery.kubernetes.cache import ObjectCache
from discovery.kubernetes.convert import ANSWER_MODES, AnswerMode
from discovery.kubernetes.objects import Resource
from discovery.kubernetes.reflector import Reflector
from discovery.kubernetes.sync import Sync

TTL_S: Final = 60.0
RESOURCES: Final[tuple[Resource, ...]] = ("services", "endpointslices")


@click.group(cls=Group)
def sync() -> None:
    """Mirror services from another system, such as Kubernetes."""


def _validate_label(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if not model.is_label(value):
        raise click.BadParameter(f"{value!r} {validation.LABEL_RULE}")
    return value


def _validate_ttl(ctx: click.Context, param: click.Parameter, value: float) -> float:
    if errors := validation.ttl(round(value * 1000)):
        raise click.BadParameter(validation.summary(errors))
    return value


@sync.command(
    epilog="""\b
Examples:
  discovery sync kubernetes                               # in a pod with a service account
  discovery sync kubernetes --api http://127.0.0.1:8001   # through `kubectl proxy`
  kubectl config view --raw --minify --flatten -o json > FILE
  discovery sync kubernetes --kubeconfig FILE --cluster blue --namespace shop

Runs until it is stopped. It needs the verbs get, list and watch on services and endpointslices. An instance is removed
as soon as it disappears from Kubernetes, or --ttl after this process dies. For high availability, run two copies; they
share their leases and write the same data.""",
    option_sections={
        "Kubernetes connection": ("--kubeconfig", "--api", "--api-token-file", "--api-ca"),
        "Selecting Services": ("--namespace", "--exclude", "--selector"),
        **CONNECTION_SECTION,
    },
)
@click.option("--api", metavar="URL", help="URL of the Kubernetes API server, instead of a kubeconfig")
@click.option(
    "--kubeconfig",
    type=options.UserPath(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Kubeconfig file in JSON format",
)
@click.option(
    "--api-token-file",
    type=options.UserPath(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="File with a bearer token for the API server",
)
@click.option(
    "--api-ca",
    type=options.UserPath(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="CA certificate file used to verify the API server",
)
@click.option(
    "--cluster",
    default="kubernetes",
    show_default=True,
    callback=_validate_label,
    metavar="NAME",
    help="Name of the Kubernetes cluster. It prefixes instance ids, so that clusters do not collide",
)
@click.option(
    "--namespace",
    "-n",
    "namespaces",
    multiple=True,
    metavar="NS",
    help="Namespace to mirror (repeatable)  [default: all]",
)
@click.option(
    "--exclude",
    multiple=True,
    default=("kube-system",),
    show_default=True,
    metavar="NS",
    help="Namespace to skip (repeatable)",
)
@click.option("--selector", default="", metavar="LABELS", help="Label selector for Services, as in kubectl")
@click.option(
    "--answer",
    type=click.Choice(ANSWER_MODES),
    default="endpoints",
    show_default=True,
    help="What a Service's name resolves to: its pods, its cluster IP, or its load balancer",
)
@click.option(
    "--ttl",
    "ttl_s",
    type=options.Duration(),
    default=TTL_S,
    show_default=True,
    callback=_validate_ttl,
    metavar="TIME",
    help="Lease TTL of the mirrored instances",
)
@options.servers_with_token_file
def kubernetes(
    api: str | None, kubeconfig: Path | None, api_token_file: Path | None, api_ca: Path | None, cluster: str,
    namespaces: Sequence[str], exclude: Sequence[str], selector: str, answer: AnswerMode, ttl_s: float,
    servers: Sequence[str], token_file: Path | None,
) -> None:  # fmt: skip
    """Mirror Kubernetes Services and EndpointSlices."""
    try:
        api_access = kubeconfigs.find(api, kubeconfig, api_token_file, api_ca)
    except kubeconfigs.KubeconfigError as error:
        raise click.UsageError(str(error)) from error
    scopes = tuple(dict.fromkeys(namespaces)) or ("",)
    cache = ObjectCache(scopes, set(exclude) - set(namespaces))
    for scope in scopes:
        for resource in RESOURCES:
            label_selector = selector if resource == "services" else ""
            Reflector(api_access, resource, cache, _log, namespace=scope, selector=label_selector).start()
    stopped = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopped.set())
    _log(f"following {api_access.url} as cluster {cluster}")
    with Client(servers, options.fixed_token(), token_file=token_file) as client:
        Sync(client, cache, cluster, answer, ttl_s, _log, unreachable=Unreachable).run(stopped.is_set)
    sys.exit(0)


def _log(text: str) -> None:
    click.echo(f"discovery sync kubernetes: {text}", err=True)
