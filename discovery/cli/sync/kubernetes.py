"""``discovery sync kubernetes``: mirror the Services of a Kubernetes cluster into the registry."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from discovery.cli.common import options
from discovery.cli.common.command import Command
from discovery.cli.sync.common import SECTIONS, SyncOptions, run_source, split_names, sync_options, validate_label
from discovery.sync.engine.model import CLUSTER_META_KEY, Owner
from discovery.sync.engine.work_queue import WorkQueue
from discovery.sync.kubernetes.cache import ObjectCache
from discovery.sync.kubernetes.convert import ANSWER_MODES, AnswerMode

logger: Final = logging.getLogger(__name__)


def _validate_namespaces(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> tuple[str, ...]:
    return tuple(validate_label(ctx, param, name) for name in split_names(ctx, param, values))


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
        **SECTIONS,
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
    callback=validate_label,
    metavar="NAME",
    help="Name of the Kubernetes cluster. It prefixes instance ids, so that clusters do not collide",
)
@click.option(
    "--region",
    default="",
    callback=lambda ctx, param, value: value and validate_label(ctx, param, value.lower()),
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
    callback=split_names,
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
@sync_options(keep_stale="forever")
def kubernetes(
    api: str | None, kubeconfig: Path | None, context: str | None, api_token_file: Path | None, api_ca: Path | None,
    cluster: str, namespaces: Sequence[str], exclude: Sequence[str], selector: str, answer: AnswerMode, region: str,
    common: SyncOptions,
) -> None:  # fmt: skip
    """Mirror Kubernetes Services and EndpointSlices."""
    # Imported late, so that other commands start without the Kubernetes client.
    from discovery.sync.kubernetes import kubeconfig as kubeconfigs

    try:
        config = kubeconfigs.find(api, kubeconfig, api_token_file, api_ca, context=context)
    except kubeconfigs.KubeconfigError as error:
        raise click.UsageError(str(error)) from error
    from discovery.sync.kubernetes.source import Cluster, KubernetesSource  # slow, so it follows the checks

    queue = WorkQueue()
    cache = ObjectCache(namespaces or ("",), set(exclude) - set(namespaces), queue.add)
    connection = Cluster(config, cache, selector)
    source = KubernetesSource(connection, cache, cluster, answer, common.settings.ttl_s, region=region)
    logger.info("following %s as cluster %s", config.url, cluster)
    run_source(Owner(cluster, CLUSTER_META_KEY), source, queue, common)
