"""A registry for the tests of the sync engine: the real state machine behind a small router, in virtual time."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from discovery import command, errors, model
from discovery.api.http import problem
from discovery.api.schema import codec, requests, views
from discovery.client import bulk
from discovery.client.protocol import Response
from discovery.core import feature_levels
from discovery.core.agents import Caller
from discovery.store import Store

PAGE = 2  # smaller than any client's limit, so that lists are paginated
ZONE = "cluster.local"
CALLER = Caller("n1", "10.0.0.1", "10.0.0.2", "remote")


class Registry:
    """One node with the routes that the sync uses.

    Attributes:
        failures: the status to return, by request prefix (``PUT leases``).
        write_s: the time that a request to write instances takes.
        after_write: called after each change.
    """

    def __init__(self) -> None:
        self.store = Store()
        self.now = self.write_s = 0.0
        self.level = feature_levels.LEVEL
        self.failures: dict[str, int] = {}
        self.deadlines: dict[int, float] = {}
        self.after_write: Callable[[], object] = lambda: None
        self.after_put_service: Callable[[], object] = lambda: None
        self._numbers = itertools.count(1)
        self.apply(command.StartHistory("h1"))

    def apply(self, change: command.Command) -> Any:
        result = self.store.apply(command.encode(change), command.Meta(next(self._numbers), 1, 0)).result
        if isinstance(result, command.Failure):
            fields = (errors.FieldError(result.field, result.detail),) if result.field else ()
            raise errors.from_code(result.code, result.detail, fields)
        self.after_write()
        return result

    async def write(self, change: command.Command, actor: str) -> Any:
        return self.apply(change)

    async def barrier(self) -> None:
        pass

    def revoke(self, lease: int) -> None:
        self.deadlines.pop(lease, None)
        self.apply(command.Revoke(lease))

    def expire(self) -> None:
        for lease in [lease for lease, deadline in self.deadlines.items() if deadline <= self.now]:
            self.revoke(lease)

    def pods(self, service: str = "web", namespace: str = "default") -> list[str]:
        return sorted(id.partition(":")[2] for id in self.store.instances(namespace, service))

    def settings(self, service: str = "web") -> model.Service:
        record = self.store.service("default", service)
        return record.spec if record else model.Service("default", service)

    def send(self, method: str, path: str, body: bytes | None) -> Response:
        self.expire()
        parts = urlsplit(path.removeprefix("/api/v1/"))
        kind, _, name = unquote(parts.path).partition("/")
        if kind == "namespaces":
            kind = {1: kind, 2: "services", 3: "service", 4: "instances", 5: "instance"}[len(name.split("/"))]
        headers = {"x-registry-history": self.store.history}
        request = f"{method} {unquote(parts.path)}?"
        status = next((status for prefix, status in self.failures.items() if request.startswith(prefix)), 200)
        result: Any = {"detail": "refused"}
        try:
            if status == 200:
                result = getattr(self, f"{method.lower()}_{kind}")(name, dict(parse_qsl(parts.query)), body, headers)
        except errors.Overloaded as error:
            status, result = error.status, problem.document(error)
        except errors.ClientError as error:
            status, result = error.status, {"detail": error.detail}
        headers["x-registry-revision"] = str(self.store.revision)
        return Response(status, headers, result if isinstance(result, bytes) else codec.encode(result), "")

    def _page(self, field: str, items: Mapping[str, Any], query: Any) -> Any:
        names = sorted(name for name in items if name > query.get("after", ""))
        page = {field: [items[name] for name in names[:PAGE]], "revision": self.store.revision}
        return page | ({"next": names[PAGE - 1]} if len(names) > PAGE else {})

    def get_cluster(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        return {"level": self.level, "datacenter": "dc1"}

    def get_events(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        return {"events": [views.event(event) for event in self.store.events(int(query["since"]))]}

    def post_leases(self, name: str, query: Any, body: bytes, headers: Any) -> Any:
        lease = next(self._numbers)
        self.apply(command.Grant(lease, round(msgspec.json.decode(body)["ttl"] * 1000)))
        return self.put_leases(model.lease_text(lease), query, body, headers)

    def get_leases(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        if (lease := self.store.lease(int(name, 16))) is None:
            raise errors.NotFound("no such lease")
        return {"instances": lease.instances}

    def put_leases(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        if (lease := self.store.lease(int(name, 16))) is None:
            raise errors.NotFound("no such lease")
        self.deadlines[lease.id] = self.now + lease.ttl_ms / 1000
        return {"id": name, "ttl": lease.ttl_ms / 1000}

    def delete_leases(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        self.revoke(int(name, 16))

    def get_kv(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        if "prefix" in query:
            headers["x-registry-index"] = str(self.store.index_of_prefix(name))
            return self._page("items", {key: views.key(key, record) for key, record in self.store.keys(name)}, query)
        if (record := self.store.key(name)) is None:
            raise errors.NotFound("no such key")
        headers |= {"x-key-revision": str(record.mod_revision), "x-key-create-revision": str(record.create_revision)}
        return record.value

    def put_kv(self, name: str, query: Any, body: bytes, headers: Any) -> Any:
        result = self.apply(command.Put(name, body, int(query.get("lease", "0"), 16), _condition(query)))
        return {"revision": result.revision}

    def delete_kv(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        self.apply(command.Delete(name, if_revision=_condition(query)))

    def get_namespaces(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        return self._page("namespaces", {namespace: namespace for namespace in self.store.namespaces()}, query)

    def get_services(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        namespace = name.split("/")[0]
        counts = {service: self.store.counts(namespace, service)[0] for service in self.store.services(namespace)}
        return self._page("services", {key: {"name": key, "instances": count} for key, count in counts.items()}, query)

    def get_service(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        names = _service(name)
        record, counts = self.store.service(*names), self.store.counts(*names)
        if record is None and not counts[0]:
            raise errors.NotFound("no such service")
        return views.service(*names, record, counts, 0, ZONE)

    def put_service(self, name: str, query: Any, body: bytes, headers: Any) -> Any:
        self.apply(command.SetService(requests.service(*_service(name), body), _condition(query)))
        view = self.get_service(name, query, body, headers)
        self.after_put_service()
        return view

    def delete_service(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        self.apply(command.DeleteService(*_service(name), _condition(query)))

    def get_instances(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        records = self.store.instances(*_service(name))
        return self._page("instances", {id: self._view(record) for id, record in records.items()}, query)

    def get_instance(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        if (record := self.store.instance(*_instance(name))) is None:
            raise errors.NotFound("no such instance")
        return self._view(record)

    def _view(self, record: model.InstanceRecord) -> Any:
        return views.instance(record, self.store.brief_lease(record.lease), 0, ZONE)

    def put_instance(self, name: str, query: Any, body: bytes, headers: Any) -> Any:
        self.now += self.write_s
        parsed = requests.registration(*_instance(name), body, lambda: CALLER, True)
        holder = int(query.get("lease", "0"), 16)
        change = command.Register(parsed.instance, True, None, False, parsed.join, holder, 1, _condition(query))
        return views.instance(self.apply(change).instance, None, 0, ZONE)

    def post_registrations(self, name: str, query: Any, body: bytes, headers: Any) -> Any:
        results, write_s, self.write_s = [], self.write_s, 0.0
        for item in msgspec.json.decode(body)["instances"]:
            key = item.pop("namespace"), item.pop("service"), item.pop("id")
            single = bulk.Item(key, **item)
            response = self.send("PUT", single.target, codec.encode(single.body))
            results.append({"status": response.status, "instance" if response.ok else "problem": response.json()})
        self.now, self.write_s = self.now + write_s, write_s
        return {"results": results}

    def delete_instance(self, name: str, query: Any, body: Any, headers: Any) -> Any:
        self.now += self.write_s
        self.apply(command.Deregister(*_instance(name), if_revision=_condition(query)))


def _service(path: str) -> tuple[str, str]:
    namespace, service = path.split("/")[::2]
    return namespace, service


def _instance(path: str) -> tuple[str, str, str]:
    namespace, service, id = path.split("/")[::2]
    return namespace, service, id


def _condition(query: Mapping[str, str]) -> int | None:
    return int(query["if_revision"]) if "if_revision" in query else None
