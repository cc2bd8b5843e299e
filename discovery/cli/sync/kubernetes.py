"""``discovery sync kubernetes``: mirror the Services of a Kubernetes cluster into the registry."""

from __future__ import annotations

import contextlib
import logging
import signal
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import click

from discovery import model
from discovery.cli.common import options
from discovery.cli.common.command import CONNECTION_SECTION, Command
from discovery.client.http import Client
from discovery.core import inputs, validation
from discovery.sync.engine.model import Owner
from discovery.sync.engine.work_queue import WorkQueue
from discovery.sync.kubernetes.cache import ObjectCache
from discovery.sync.kubernetes.convert import ANSWER_MODES, CLUSTER_META_KEY, AnswerMode
from discovery.system import log

logger: Final = logging.getLogger(__name__)

TTL_S: Final = 60.0


def _validate_label(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if not model.is_label(value):
        raise click.BadParameter(f"{value!r} {validation.LABEL_RULE}")
    return value


def _split_names(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct names. Each value may be a comma-separated list."""
    return tuple(dict.fromkeys(inputs.name(name) for value in values for name in inputs.comma_list(value)))


def _validate_namespaces(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> tuple[str, ...]:
    return tuple(_validate_label(ctx, param, name) for name in _split_names(ctx, param, values))


def _parsed_by(parser: Callable[[str], str]) -> Callable[[click.Context, click.Parameter, str], str]:
    def parse(ctx: click.Context, param: click.Parameter, value: str) -> str:
        try:
            return value if value == param.default else parser(value)
        except ValueError as error:
            raise click.BadParameter(f"{error} (got {value!r})") from None

    return parse


def _validate_ttl(ctx: click.Context, param: click.Parameter, value: float) -> float:
    if errors := validation.ttl(round(value * 1000)):
        raise click.BadParameter(validation.summary(errors))
    return value


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery sync kubernetes                               # in a pod with a service account
  discovery sync kubernetes --api http://127.0.0.1:8001   # through `kubectl proxy`
  discovery sync kubernetes --context blue --cluster blue --namespace shop

Runs until it is stopped. It needs the verbs list and watch on services and endpointslices. An instance, virtual
service or external service is removed as soon as it disappears from Kubernetes, or --ttl after the last copy of this
process dies. For high availability, run two copies with the same options.""",
    option_sections={
        "Kubernetes connection": ("--kubeconfig", "--context", "--api", "--api-token-file", "--api-ca"),
        "Selecting Services": ("--namespace", "--exclude", "--selector"),
        "Monitoring": ("--listen", "--log-format", "--log-level"),
        **CONNECTION_SECTION,
    },
)
@click.option("--api", metavar="URL", help="URL of the Kubernetes API server, instead of a kubeconfig")
@click.option(
    "--kubeconfig",
    type=options.UserPath(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Kubeconfig file  [default: in a pod, its service account; otherwise $KUBECONFIG or ~/.kube/config]",
)
@click.option("--context", metavar="NAME", help="Context of the kubeconfig to use  [default: its current context]")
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
    "--region",
    default="",
    callback=lambda ctx, param, value: value and _validate_label(ctx, param, value.lower()),
    metavar="REGION",
    help="Give each pod the locality REGION/ZONE, with the zone of its endpoint  "
    "[default: the locality of the agent that is named like its node]",
)
@click.option(
    "--namespace",
    "-n",
    "namespaces",
    multiple=True,
    callback=_validate_namespaces,
    metavar="NS",
    help="Namespace to mirror (repeatable)  [default: all]",
)
@click.option(
    "--exclude",
    multiple=True,
    default=("kube-system",),
    show_default=True,
    callback=_split_names,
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
    help="How long mirrored services outlive the sync, or its access to a --namespace",
)
@click.option(
    "--listen", default="", callback=_parsed_by(inputs.listen_address), metavar="HOST:PORT",
    help="Address for /metrics, /healthz and /readyz",
)  # fmt: skip
@click.option(
    "--log-format", type=options.Choice(["text", "json"]), default="text", show_default=True, help="Log format"
)
@click.option(
    "--log-level", default="info", show_default=True, callback=_parsed_by(inputs.log_level), metavar="LEVEL",
    help="Minimum log level: debug, info, warning or error",
)  # fmt: skip
@options.servers_with_token_file
def kubernetes(
    api: str | None, kubeconfig: Path | None, context: str | None, api_token_file: Path | None, api_ca: Path | None,
    cluster: str, namespaces: Sequence[str], exclude: Sequence[str], selector: str, answer: AnswerMode, ttl_s: float,
    region: str, listen: str, log_format: str, log_level: str, servers: Sequence[str], token_file: Path | None,
) -> None:  # fmt: skip
    """Mirror Kubernetes Services and EndpointSlices."""
    # Imported late, so that other commands start without the Kubernetes client and aiohttp.
    from discovery.sync.engine import health
    from discovery.sync.engine.reconciler import Reconciler
    from discovery.sync.kubernetes import kubeconfig as kubeconfigs
    from discovery.sync.kubernetes.source import Cluster, KubernetesSource

    try:
        config = kubeconfigs.find(api, kubeconfig, api_token_file, api_ca, context=context)
    except kubeconfigs.KubeconfigError as error:
        raise click.UsageError(str(error)) from error
    log.setup(log_format, log_level, process="sync")
    if log_level != "debug":
        logging.getLogger("httpx2").setLevel(logging.WARNING)  # it logs every request
    queue, stopped = WorkQueue(), threading.Event()
    cache = ObjectCache(namespaces or ("",), set(exclude) - set(namespaces), queue.add)
    connection = Cluster(config, cache, selector)
    source = KubernetesSource(connection, cache, cluster, answer, ttl_s, region=region)
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(Client(servers, options.fixed_token(), token_file=token_file))
        reconciler = Reconciler(client, source, queue, Owner(cluster, CLUSTER_META_KEY), ttl_s)
        reconciler.telemetry.metrics.register(source)
        try:
            if listen:
                stack.enter_context(health.serve(listen, reconciler))
        except OSError as error:
            raise click.ClickException(f"cannot listen on {listen}: {error.strerror}; change --listen") from error
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: stopped.set())
        logger.info("following %s as cluster %s", config.url, cluster)
        connection.start()

        def reconnect() -> None:  # resolve the names again, since one may have led to the wrong host
            client.close()
            client.rotate()

        reconciler.run(stopped.is_set, reconnect)
