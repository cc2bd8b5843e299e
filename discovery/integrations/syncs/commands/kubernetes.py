"""``discovery sync kubernetes``: mirror the Services of a Kubernetes cluster into the registry, and export to it."""

import functools
import logging
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

from discovery.base.reserved_keys import sync_keys
from discovery.cli.common import options, output
from discovery.cli.common.command import Command, as_usage_error, is_given
from discovery.cli.setup.errors import SetupError
from discovery.client import profile
from discovery.integrations.syncs.commands import common as shared
from discovery.integrations.syncs.engine.model import CLUSTER_META_KEY, Owner
from discovery.integrations.syncs.engine.work_queue import WorkQueue
from discovery.integrations.syncs.kubernetes.convert import ANSWER_MODES, AnswerMode
lazy from discovery.base.kubernetes import kubeconfig as kubeconfigs
lazy from discovery.base.kubernetes.transport import ApiConfig
lazy from discovery.cli.setup.login import OVERRIDES
lazy from discovery.integrations.syncs.commands.login_file import logged_in
lazy from discovery.integrations.syncs.engine.tasks import Task
lazy from discovery.integrations.syncs.kubernetes.export.status import ExportStatus
lazy from discovery.integrations.syncs.kubernetes.export.writer import Exporter
lazy from discovery.integrations.syncs.kubernetes.source import Cluster, KubernetesSource, ObjectCache

logger: Final = logging.getLogger(__name__)

_file_option = functools.partial(options.file, dir_okay=False)


def _validate_namespaces(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> tuple[str, ...]:
    return tuple(shared.validate_label(ctx, param, name) for name in shared.split_names(ctx, param, values))


_namespaces_option = functools.partial(click.option, multiple=True, callback=_validate_namespaces, metavar="NS")


def _secret_path(value: str) -> str:
    match = re.fullmatch(r"([a-z0-9-]+)/([a-z0-9][a-z0-9.-]*)", value)
    if match is None:
        raise click.BadParameter(f"{value!r} must name a Secret as NAMESPACE/NAME")
    return f"/api/v1/namespaces/{match[1]}/secrets/{match[2]}"


def _with_login_file(command: shared.Callback) -> shared.Callback:
    """Turn ``--login-file`` into the client profile, before the options for the connection are resolved."""

    @functools.wraps(command)
    def with_profile(login_file: Path | None, login_state: str | None, **values: Any) -> None:
        if login_file is not None:
            _use_login_file(login_file, login_state or "", values["cluster"])
        elif login_state:
            raise click.UsageError("--login-state requires --login-file")
        command(**values)

    return with_profile


def _use_login_file(file: Path, secret: str, cluster: str) -> None:
    flags = {"servers": "--server", "ca_file": "--ca-file", "token_file": "--token-file", "jwt_file": "--jwt-file"}
    for name, flag in flags.items():
        if is_given(name):
            raise click.UsageError(f"--login-file provides the servers, the CA and the token; remove {flag}")
    for variable in OVERRIDES:
        if os.environ.get(variable):
            raise click.UsageError(f"--login-file provides the servers, the CA and the token; unset {variable}")
    try:
        profile_file = click.get_current_context().with_resource(logged_in(file, cluster, secret))
        os.environ[profile.VARIABLE] = str(profile_file)
    except SetupError as error:
        output.fail(str(error), hint=error.hint)


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery sync kubernetes                               # in a pod with a service account
  discovery sync kubernetes --api http://127.0.0.1:8001   # through `kubectl proxy`
  discovery sync kubernetes --context blue --cluster blue --namespace shop
  discovery sync kubernetes --export shop                 # also write the registry's services to Kubernetes

Runs until it is stopped. It needs the verbs list and watch on services and endpointslices. An instance, virtual
service or external service is removed as soon as it disappears from Kubernetes, or --ttl after the last copy of this
process dies. For high availability, run two copies with the same options.

--export writes Services, EndpointSlices and the routes of splits. It needs the role in deploy/kubernetes/export.yaml,
and changes only objects that it has created. They stay while the registry is unreachable or the sync is stopped.""",
    option_sections={
        "Kubernetes connection": ("--kubeconfig", "--context", "--api", "--api-token-file", "--api-ca"),
        "Selecting Services": ("--namespace", "--exclude", "--selector"),
        "Exporting": ("--export", "--export-grace", "--no-import"),
        **shared.SECTIONS,
        "Connecting with a login token": ("--login-file", "--login-state"),
    },
)
@click.option("--api", metavar="URL", help="URL of the Kubernetes API server, instead of a kubeconfig")
@_file_option(
    "--kubeconfig",
    help="Kubeconfig file  [default: in a pod, its service account; otherwise $KUBECONFIG or ~/.kube/config]",
)
@click.option("--context", metavar="NAME", help="Context of the kubeconfig to use  [default: its current context]")
@_file_option("--api-token-file", help="File with a bearer token for the API server")
@_file_option("--api-ca", help="CA certificate file used to verify the API server")
@click.option(
    "--cluster",
    default="kubernetes",
    show_default=True,
    callback=shared.validate_label,
    metavar="NAME",
    help="Name of the Kubernetes cluster. It prefixes instance ids, so that clusters do not collide",
)
@click.option(
    "--region",
    default="",
    callback=lambda ctx, param, value: value and shared.validate_label(ctx, param, value.lower()),
    metavar="REGION",
    help="Give each pod the locality REGION/ZONE, with the zone of its endpoint  "
    "[default: the locality of the agent that is named like its node]",
)
@_namespaces_option("--namespace", "-n", "namespaces", help="Namespace to mirror (repeatable)  [default: all]")
@click.option(
    "--exclude",
    multiple=True,
    default=("kube-system",),
    show_default=True,
    callback=shared.split_names,
    metavar="NS",
    help="Namespace to skip (repeatable)",
)
@click.option("--selector", metavar="LABELS", help="Label selector for Services, as in kubectl")
@click.option(
    "--answer",
    type=click.Choice(ANSWER_MODES),
    default="endpoints",
    show_default=True,
    help="What a Service's name resolves to: its pods, its cluster IP, or its load balancer",
)
@_namespaces_option(
    "--export",
    "exports",
    help="Namespace of the registry to write to the Kubernetes namespace of the same name (repeatable)",
)
@options.duration(
    "--export-grace",
    "grace_s",
    default="10m",
    help="How long an exported Service keeps its cluster IP and ports after its last instance has gone",
)
@click.option("--no-import", is_flag=True, help="Only export; mirror nothing into the registry")
@_file_option(
    "--login-file",
    help="File with the output of `discovery tokens kubernetes`, which provides the servers, the CA and the token",
)
@click.option(
    "--login-state",
    type=_secret_path,
    metavar="NS/NAME",
    help="Existing Secret, in the pod's own cluster, that keeps the current servers and CA for the next start",
)
@_with_login_file
@shared.sync_options(keep_stale="forever")
def kubernetes(
    api: str | None,
    kubeconfig: Path | None,
    context: str | None,
    api_token_file: Path | None,
    api_ca: Path | None,
    cluster: str,
    namespaces: Sequence[str],
    exclude: Sequence[str],
    selector: str | None,
    answer: AnswerMode,
    region: str,
    exports: Sequence[str],
    grace_s: float,
    no_import: bool,
    common: shared.SyncOptions,
) -> None:
    """Mirror Kubernetes Services, or export to Kubernetes."""
    if no_import and not exports:
        raise click.UsageError("--no-import leaves nothing to do; add --export NS")
    # Imported late, so that other commands start without the Kubernetes client.
    with as_usage_error(kubeconfigs.KubeconfigError):
        config = kubeconfigs.find(api, kubeconfig, api_token_file, api_ca, context=context)
    # Slow, so it follows the checks.
    queue = WorkQueue()
    cache = ObjectCache(namespaces or ("",), set(exclude) - set(namespaces), queue.add)
    connection = Cluster(config, cache, selector or "")
    source = KubernetesSource(
        connection, cache, cluster, answer, common.settings.ttl_s, region=region, selector=selector or ""
    )
    logger.info("following %s as cluster %s", config.url, cluster)
    tasks = _export_tasks(config, cluster, exports, grace_s, common) if exports else []
    shared.run_source(Owner(cluster, CLUSTER_META_KEY), None if no_import else source, queue, common, tasks)


def _export_tasks(
    config: ApiConfig, cluster: str, namespaces: Sequence[str], grace_s: float, common: shared.SyncOptions
) -> list[Task]:
    logger.info("exporting the namespace%s %s", "s" if len(namespaces) > 1 else "", ", ".join(namespaces))
    owner = Owner(cluster, kind=sync_keys.EXPORT)
    exporters = [Exporter(config, common.remote(), owner, namespace, grace_s) for namespace in namespaces]
    return [*exporters] if common.settings.once else [*exporters, ExportStatus(owner, exporters)]
