"""The response types decode what the handlers send, and lose none of it."""

import asyncio
import contextlib
import importlib
import pkgutil
import subprocess
import sys

import msgspec
import pytest

from discovery.api.schema import responses
from discovery.api.schema.responses.cluster import Cluster, Quotas
from discovery.api.schema.responses.events import Events
from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.api.schema.responses.keys import Deleted, Keys, Revision, Transacted
from discovery.api.schema.responses.leases import Granted, Heartbeat, Heartbeats, LeaseState, Remaining
from discovery.api.schema.responses.problems import ProblemView
from discovery.api.schema.responses.registrations import Registrations
from discovery.api.schema.responses.resolve import Resolved
from discovery.api.schema.responses.selection import Selection
from discovery.api.schema.responses.services import Namespaces, Services, ServiceSites, ServiceView
from discovery.api.schema.responses.snapshot import Restored
from discovery.api.schema.responses.targets import Targets
from discovery.api.schema.responses.tokens import NewToken, RevokedToken, RotatedToken, Tokens
from discovery.api.schema.responses.watch import WatchLine

WEB = "/namespaces/default/services/web"
INSTANCE = {"address": "10.0.0.1", "port": 80, "ttl": 90.5, "tags": ["a"], "meta": {"k": "v"}}
SETTINGS = {"min_healthy": 0.5, "split": {"a": 99.5, "b": 0.5}, "dns_ttl": 3600, "prefer": ["host"]}
ITEM = {"namespace": "zoo", "service": "db", "id": "0", "body": {"address": "10.0.0.2"}}
OPERATIONS = [{"put": {"key": "t", "value_base64": "MQ=="}}, {"get": {"key": "a"}}, {"delete": {"key": "b/c"}}]


def decode_whole(body, type):
    decoded = msgspec.json.decode(body, type=type)
    assert msgspec.json.encode(decoded) == body.rstrip(b"\n")
    return decoded


async def send(client, method, path, body, type):
    response = await client.request(method, f"/api/v1{path}", body)
    return decode_whole(response.body, type)


@pytest.fixture
async def filled(client):
    await send(client, "PUT", WEB, SETTINGS, ServiceView)
    for id in "01":
        await send(client, "PUT", f"{WEB}/instances/{id}", INSTANCE, InstanceView)
    for key in ("a", "b/c", "d"):
        await send(client, "PUT", f"/kv/{key}", b"value", Revision)
    await send(client, "POST", "/registrations", {"instances": [ITEM, {**ITEM, "id": "1", "body": {}}]}, Registrations)
    return client


@pytest.mark.parametrize(
    ("method", "path", "body", "type"),
    [
        ("GET", "/namespaces?limit=1", None, Namespaces),
        ("GET", "/namespaces/default/services", None, Services),
        ("GET", WEB, None, ServiceView),
        ("GET", f"{WEB}/sites", None, ServiceSites),
        ("GET", f"{WEB}/instances", None, Instances),
        ("GET", f"{WEB}/instances?limit=1", None, Instances),
        ("GET", f"{WEB}/selection?id=0&limit=1", None, Selection),
        ("PUT", f"{WEB}/instances/0/heartbeat", None, Heartbeat),
        ("POST", "/heartbeats", {"instances": [["default", "web", "0"], ["default", "web", "9"]]}, Heartbeats),
        ("GET", "/namespaces/default/leases?instances=web/0", None, Remaining),
        ("GET", "/kv/?prefix=true&folders=true&limit=2&value_bytes=1", None, Keys),
        ("DELETE", "/kv/b?prefix=true&limit=1", None, Deleted),
        ("POST", "/txn", {"then": OPERATIONS}, Transacted),
        ("GET", "/events", None, Events),
        ("GET", "/cluster", None, Cluster),
        ("GET", "/quotas", None, Quotas),
        ("GET", "/resolve?name=web", None, Resolved),
        ("GET", "/sd/prometheus", None, list[Targets]),
        ("GET", "/events?limit=0", None, ProblemView),
    ],
)
async def test_response_decodes_into_its_type(filled, method, path, body, type):
    assert await send(filled, method, path, body, type)


async def test_lease_decodes(client):
    granted = await send(client, "POST", "/leases", {"ttl": 30}, Granted)
    state = await send(client, "GET", f"/leases/{granted.id}", None, LeaseState)
    assert state.ttl == 30


async def test_tokens_decode(client):
    await send(client, "POST", "/tokens", {"name": "web", "allow": ["read"]}, NewToken)
    rotated = await send(client, "POST", "/tokens/web/rotate", {}, RotatedToken)
    page = await send(client, "GET", "/tokens", None, Tokens)
    revoked = await send(client, "POST", "/revocations", {"token": rotated.token}, RevokedToken)
    assert len(page.tokens[0].old_secrets) == 1
    assert revoked.name == "web"


async def test_restore_decodes(filled):
    backup = await filled.request("GET", "/api/v1/snapshot")
    restored = await send(filled, "PUT", "/snapshot?force=true", backup.body, Restored)
    assert restored.backup.history == restored.undo


@pytest.mark.parametrize(("query", "resources"), [("", {"service", "instance"}), ("?key_prefix=", {"key"})])
async def test_watch_lines_decode(filled, query, resources):
    reader, writer = await asyncio.open_connection("127.0.0.1", filled.port)
    with contextlib.closing(writer):
        writer.write(f"GET /api/v1/watch{query} HTTP/1.0\r\n\r\n".encode())
        await reader.readuntil(b"\r\n\r\n")
        seen = set()
        while (line := decode_whole(await reader.readline(), WatchLine)).kind != "synced":
            seen.add(line.resource)
    assert seen == resources


def test_response_types_load_no_server_code():
    script = """
import importlib, pkgutil, sys
from discovery.api.schema import responses
for module in pkgutil.iter_modules(responses.__path__, responses.__name__ + "."):
    importlib.import_module(module.name)
print(*sys.modules)
"""
    loaded = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True)
    modules = loaded.stdout.split()
    assert "discovery.api.schema.responses.instances" in modules
    assert [name for name in modules if name.startswith(("aiohttp", "discovery.cluster", "discovery.daemon"))] == []


def closed_sets(info, place):
    """Yield the places in a type that accept only the values of this release."""
    if isinstance(info, msgspec.inspect.LiteralType | msgspec.inspect.EnumType):
        yield place
    for field in getattr(info, "fields", ()):
        yield from closed_sets(field.type, f"{info.cls.__name__}.{field.name}")
    parts = [getattr(info, name, None) for name in ("type", "item_type", "key_type", "value_type")]
    for part in (*filter(None, parts), *getattr(info, "types", ()), *getattr(info, "item_types", ())):
        yield from closed_sets(part, place)


def test_response_types_accept_the_new_values_of_a_newer_server():
    names = [module.name for module in pkgutil.iter_modules(responses.__path__, f"{responses.__name__}.")]
    values = [value for name in names for value in vars(importlib.import_module(name)).values()]
    types = [value for value in values if isinstance(value, msgspec.StructMeta) and value.__module__ in names]
    places = {place for each in types for place in closed_sets(msgspec.inspect.type_info(each), "")}
    assert places == {"Health.status"}  # no command decodes it
