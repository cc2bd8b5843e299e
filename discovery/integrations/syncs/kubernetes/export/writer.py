"""Keep the services of one namespace of the registry in the Kubernetes namespace of the same name.

A step takes the objects of one service from the copy of Kubernetes. Before a write, it has the copy of the registry
catch up with a strong read. The write requires that the object is unchanged, so what it writes is at least as new as
what it overwrites. A replica that cannot read the registry writes nothing.
"""

import functools
import logging
import math
import secrets
import threading
import time
from collections.abc import Iterable
from http import HTTPStatus
from typing import Final

from discovery.base import model
from discovery.base.kubernetes.transport import ApiConfig, ApiServerError
from discovery.base.reserved_keys import sync_keys
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.retry.server_list import RESTORED_REVISION
from discovery.base.traffic import selection
from discovery.integrations.syncs.cluster.follower import Follower
from discovery.integrations.syncs.cluster.remote import HISTORY, Remote
from discovery.integrations.syncs.engine.model import Body, Owner, SourceUnavailable, excerpt
from discovery.integrations.syncs.engine.registry import PermanentError, RegistryClient
from discovery.integrations.syncs.engine.tasks import TaskContext, start_loop
from discovery.integrations.syncs.engine.work_queue import WorkQueue
from discovery.integrations.syncs.kubernetes import client
from discovery.integrations.syncs.kubernetes.export.copies import Objects, Services, Stored
from discovery.integrations.syncs.kubernetes.export.plan import FAMILY_REMEDY, ExportPlan, Ref, Target, Write, plan
from discovery.integrations.syncs.kubernetes.objects import CUSTOM_RESOURCES, KINDS, Resource
from discovery.integrations.syncs.kubernetes.reflector import Reflector

logger: Final = logging.getLogger(__name__)

TICK_S: Final = 0.1
ECHO_S_MAX: Final = 1.0  # how long a step waits to see its writes, so that the next does not repeat them
RETRY_S_MAX: Final = 10.0
ATTEMPTS_MAX: Final = 5  # steps in which --once may write a service


class Exporter:
    """The task that exports one namespace.

    Args:
        remote: the registry. No other follower may use it.
        grace_s: how long a Service outlives its last instance.

    Attributes:
        outage: why nothing can be exported, or empty.
        problems: why each failing service is not exported.
        is_loaded: both sides have been read, or have failed.
        warnings: what Kubernetes cannot express of each service.
        exported: the number of instances of each service that has objects.
    """

    def __init__(self, config: ApiConfig, remote: Remote, owner: Owner, namespace: str, grace_s: float) -> None:
        self.name: Final = f"the export of {namespace}"
        self.namespace: Final = namespace
        self.outage = ""
        self.is_loaded = False
        self.problems: dict[str, list[str]] = {}
        self.warnings: dict[str, list[str]] = {}
        self.exported: dict[str, int] = {}
        self._config, self._owner = config, owner
        self._remote = remote
        self._queue = WorkQueue()
        self._services, self._objects = Services(remote, self._add), Objects(self._add)
        self._follower = Follower(remote, namespace, Services.instance, Services.settings)
        self._reflectors = {resource: self._reflector(resource) for resource in KINDS}
        self._thread: threading.Thread | None = None
        self._history = ""  # the one from which the ID in the target was read
        self._target = Target(namespace, "", None, (), grace_s, 0)
        self._notices: dict[str, list[str]] = {}
        self._denials: dict[str, str] = {}  # the problems that need an administrator of the cluster, by service
        self._attempts: dict[str, int] = {}
        self._retry_at: dict[str, float] = {}

    def _reflector(self, resource: Resource) -> Reflector:
        report = functools.partial(logger.warning, "Kubernetes API server: %s")
        convert = functools.partial(Stored.of, resource)
        return Reflector(self._config, resource, self._objects, report, namespace=self.namespace, convert=convert)

    def _add(self, names: Iterable[str], *, background: bool = False) -> None:
        self._queue.add([(self.namespace, name) for name in names], background=background)

    def run(self, context: TaskContext) -> None:
        """Write until ``context.stopped`` is set. Raises the errors of the registry."""
        self._start(context.stopped)
        while not context.stopped.is_set():
            try:
                if (obstacle := self._obstacle()) == "" and not self._history:
                    obstacle = self._check_name(context)
                is_settled = obstacle == "" and self._step(context)
            except (SourceUnavailable, PermanentError) as error:
                self.outage = str(error)
                raise
            previous, self.outage = self.outage, obstacle or min(self._denials.values(), default="")
            if previous and not self.outage and obstacle == "":
                logger.info("%s has resumed", self.name)
            self.is_loaded = obstacle is not None
            if not context.settings.once and self.is_loaded:  # one failing service does not make the sync unready
                context.completed(outage=self.outage)
            elif obstacle or is_settled:
                failures = [f"{name}: {text}" for name, texts in sorted(self.problems.items()) for text in texts]
                context.completed([obstacle] if obstacle else failures)
            if obstacle != "":
                context.stopped.wait(TICK_S)

    def _start(self, stopped: threading.Event) -> None:
        if self._thread is None:
            follow = functools.partial(self._follower.follow, self._services, stopped)
            name = f"namespace {self.namespace} of the registry"
            self._thread = start_loop(name, follow, self._services.outage.failed, stopped)
            for reflector in self._reflectors.values():
                reflector.start()

    def _obstacle(self) -> str | None:
        """Return why nothing may be written, an empty string if all is well, or ``None`` while the copies load."""
        if reason := self._services.outage.reason:
            return f"cannot read the registry: {reason}"
        if error := self._list_error("services") or self._list_error("endpointslices"):
            return error
        statuses = [reflector.status for reflector in self._reflectors.values()]
        return "" if self._services.history and all(s.connected or s.missing or s.error for s in statuses) else None

    def _check_name(self, context: TaskContext) -> str:
        """Warn about a namespace without services, which may be misspelled. Return an obstacle for ``--once``."""
        if self._services.names():
            return ""
        if not client.lacks_namespace(self._config, self.namespace):
            logger.warning("the namespace %s of the registry has no services to export yet", self.namespace)
            return ""
        problem = f"neither the registry nor Kubernetes has the namespace {self.namespace}; check --export"
        if context.settings.once:
            return problem
        logger.warning("nothing to export: %s", problem)
        return ""

    def _list_error(self, resource: Resource) -> str:
        status = self._reflectors[resource].status
        if status.error and status.forbidden:
            return self._permission("list and watch", resource)
        return status.error and f"cannot watch {resource}: {status.error}"

    def _permission(self, verb: str, resource: Resource) -> str:
        return (
            f"Kubernetes does not allow the sync to {verb} {resource} in the namespace {self.namespace}; "
            "create it if it is missing, and bind the role in deploy/kubernetes/export.yaml there"
        )

    def _step(self, context: TaskContext) -> bool:
        """Reconcile the next service. Return whether none is left to try."""
        self._retarget(context)
        self._add((name for name, due in self._retry_at.items() if due <= time.monotonic()), background=True)
        if (key := self._queue.pop(TICK_S)) is None:
            return all(name in self.problems for name in self._attempts)
        name = key[1]
        owned = self._objects.owned(self._target.registry, name)
        if (result := self._plan(name, owned)).writes:
            is_current = self._follower.catch_up()
            result = self._plan(name, owned)
            if not is_current or self._services.history != self._history:
                self._add([name], background=True)
                context.stopped.wait(TICK_S)
                return False
        if owned == self._objects.owned(self._target.registry, name):  # otherwise that change has queued it again
            self._apply(name, result, owned, context)
            self._record(name, result, context)
        return False

    def _retarget(self, context: TaskContext) -> None:
        """Queue every service if the registry was replaced, or if the cluster has gained or lost a kind of route."""
        registry, history = self._target.registry, self._services.history
        if history != self._history:
            api = RegistryClient(context.client, self._owner)
            registry = read_registry_id(api, history, registry, context.settings.dry_run)
        present = [resource for resource in CUSTOM_RESOURCES if not self._reflectors[resource].status.missing]
        unknown = tuple(resource for resource in present if not self._reflectors[resource].status.connected)
        routes = present[0] if present and present[0] not in unknown else None
        unknown = unknown if routes else tuple(present)
        target = self._target._replace(registry=registry, routes=routes, unknown=unknown)
        if target != self._target:
            self._add(sorted({*self._services.names(), *self._objects.names(target.registry)}), background=True)
        self._target = target
        self._history = history

    def _plan(self, name: str, owned: dict[Ref, Body]) -> ExportPlan:
        settings, instances = self._services.get(name)
        if settings.min_healthy_ppm is None and any(instance.suspect for instance in instances):
            settings = settings._replace(min_healthy_ppm=self._default_min_healthy_ppm(name))
        result = plan(name, settings, instances, owned, self._objects.find, self._target._replace(now=time.time()))
        count = sum(bool(instance.addresses) for instance in instances)
        if settings.split and count and self._target.routes is None and self._target.unknown:
            result.problems += filter(None, [self._list_error(self._target.unknown[0])])
        _assign(self.exported, name, count, ("services", name) in owned)
        return result

    def _default_min_healthy_ppm(self, name: str) -> int:
        """Read the default each time. No watch reports it, and replicas that disagreed would undo each other."""
        try:
            return self._remote.default_min_healthy_ppm(self._follower.url, self.namespace, name)
        except SourceUnavailable:
            return selection.KEEP_ALL_PPM  # as on a stale server, marks then have no effect

    def _apply(self, name: str, result: ExportPlan, owned: dict[Ref, Body], context: TaskContext) -> None:
        """Send the writes of a plan, and add their failures to its problems."""
        self._denials.pop(name, None)
        replaced: dict[Ref, Body | None] = {}
        has_failed = False
        for write in [*result.writes, *(result.deferred if context.settings.dry_run else ())]:
            if has_failed and write[:2] == ("delete", "services"):
                break  # a route that could not be changed may still use it
            if context.may_write(f"{write.verb}-{KINDS[write.resource][1].lower()}", f"{self.namespace}/{write.name}"):
                try:
                    self._send(write)
                    replaced[write.resource, write.name] = owned.get((write.resource, write.name))
                except ApiServerError as error:
                    has_failed = True
                    self._failed(name, write, error, result)
                    if not error.status:  # the other writes would time out too
                        break
        self._objects.wait_until_replaced(replaced, ECHO_S_MAX)

    def _send(self, write: Write) -> None:
        """Send a write. Before an object is attached to a Service, check that the Service was not replaced."""
        if write.verb == "create" and (parents := write.body["metadata"].get("ownerReferences")):
            reader = client.ResourceClient(self._config, "services", self.namespace, "", page_s_max=client.WRITE_S_MAX)
            uids, _ = reader.list(lambda item: item["metadata"]["uid"], parents[0]["name"])
            if uids != [parents[0]["uid"]]:
                raise ApiServerError("its Service was replaced", HTTPStatus.CONFLICT)
        method = {"create": "POST", "update": "PUT", "delete": "DELETE"}[write.verb]
        client.write(self._config, method, write.resource, self.namespace, write.name, write.body)
        if write.verb == "delete":
            logger.info("deleted the %s %s/%s", KINDS[write.resource][1], self.namespace, write.name)
        elif write.is_revert:
            logger.warning("reverted an edit of the %s %s/%s", KINDS[write.resource][1], self.namespace, write.name)

    def _failed(self, name: str, write: Write, error: ApiServerError, result: ExportPlan) -> None:
        if error.status == HTTPStatus.FORBIDDEN and f"cannot {write.verb} resource" in str(error):
            problem = self._denials[name] = self._permission(write.verb, write.resource)
        elif error.status == HTTPStatus.NOT_FOUND and write[:2] == ("create", "services"):
            problem = f"Kubernetes has no namespace {self.namespace}; run `kubectl create namespace {self.namespace}`"
            self._denials[name] = problem
        elif error.status in (HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND):
            return  # another writer was faster, and the watch will show what it wrote
        elif write.resource == "services" and "not configured on this cluster" in str(error):
            problem = f"the cluster has no {write.body['spec']['ipFamilies'][0]}, which instances need; {FAMILY_REMEDY}"
        else:
            problem = f"cannot {write.verb} the {KINDS[write.resource][1]} {write.name}: {error}"
        if problem not in result.problems:
            result.problems.append(problem)

    def _record(self, name: str, result: ExportPlan, context: TaskContext) -> None:
        """Log the new messages of a service, and decide when to look at it again."""
        is_open = bool(result.problems or result.writes) and not context.settings.dry_run
        _assign(self._attempts, name, attempts := self._attempts.get(name, 0) + 1, is_open)
        if context.settings.once and is_open and attempts > ATTEMPTS_MAX and not result.problems:
            result.problems.append("another writer keeps changing its objects")
        delay_s = retry_delay_s(attempts + 1, RETRY_S_MAX, min_s=TICK_S) if is_open else math.inf
        due = time.monotonic() + min(delay_s, result.expires_at - time.time())
        _assign(self._retry_at, name, due, due < math.inf and not context.settings.dry_run)
        for text in set(result.problems).difference(self.problems.get(name, ()), self._denials.values()):
            logger.warning("cannot export service %s/%s: %s", self.namespace, name, excerpt(text))
        for text in sorted(set(result.warnings).difference(self.warnings.get(name, ()))):
            logger.warning("incomplete export of %s/%s: %s", self.namespace, name, excerpt(text))
        for text in sorted(set(result.notices).difference(self._notices.get(name, ()))):
            logger.info("export of %s/%s: %s", self.namespace, name, excerpt(text))
        _assign(self._notices, name, result.notices, bool(result.notices))
        _assign(self.problems, name, result.problems, bool(result.problems))
        _assign(self.warnings, name, result.warnings, bool(result.warnings))


def _assign[T](mapping: dict[str, T], name: str, value: T, is_present: bool) -> None:
    if is_present:
        mapping[name] = value
    else:
        mapping.pop(name, None)


def read_registry_id(registry: RegistryClient, history: str, known: str, dry_run: bool) -> str:
    """Return the ID that marks the objects of a registry, and create it if necessary. Raises the registry's errors.

    It is a key, so a restore keeps it. If the backup is older than the key, the ``known`` ID is put back. An empty
    registry at the same address gets another, and so deletes nothing.
    """
    path, new = f"kv/{sync_keys.EXPORT_ID}", secrets.token_hex(8)
    response = registry.request("GET", f"{path}?consistency=strong", allow=(403, 404))
    if known and int(response.headers.get("x-registry-revision", 0)) >= RESTORED_REVISION:
        new = known
    if response.status == HTTPStatus.NOT_FOUND and not dry_run:
        response = registry.request("PUT", f"{path}?if_revision=0", new.encode(), allow=(403, 412))
        if response.status != HTTPStatus.FORBIDDEN:
            response = registry.request("GET", f"{path}?consistency=strong")
    if response.status == HTTPStatus.FORBIDDEN:
        prefix = f"{sync_keys.ALL}{sync_keys.EXPORT}/"
        raise PermanentError(f"the token may not use the key {sync_keys.EXPORT_ID}; allow register:key:{prefix}*")
    if response.headers.get(HISTORY) != history:
        raise SourceUnavailable("the registry was restored or replaced")
    if not model.is_label(id := response.body.decode(errors="replace").strip() if response.ok else new):
        raise PermanentError(f"the key {sync_keys.EXPORT_ID} is not a DNS label; correct or delete it")
    return id
