"""Property: a refused write changes neither the state nor any lease deadline.

Seeded mutations of valid requests go to a real Raft member, through every write route of both APIs and DNS UPDATE.
"""

import functools
import json
import random
import re
import socket
from collections import Counter

import aiohttp
import dns.update
import pytest

from discovery.api.app import ApiSettings, make_app, serve
from discovery.api.routes import ROUTES
from discovery.base import feature_levels, limits
from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from discovery.cluster.feed import frames
from discovery.dns.protocol import codes
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.consul.routes import ROUTES as CONSUL_ROUTES
from discovery.integrations.dns_primary.node_updates import UpdateHandler
from harness.jwts import Signer
from harness.scale import scaled
from harness.waiting import until

SERVICE = "/api/v1/namespaces/default/services/web"
INSTANCE = f"{SERVICE}/instances/i1"
REFUSAL = dict.fromkeys(("namespace", "service", "id", "client", "field", "detail"), "a") | {"status": 400}
CHECK = {"CheckID": "c1", "TTL": "1h", "Status": "passing", "Notes": "n"}
FIELDS = {"ID": "w1", "Address": "10.0.0.7", "Port": 80, "Tags": ["v1"], "Meta": {"a": "b"}}
NODE = {"Node": "host", "Address": "10.0.0.9", "NodeMeta": {"a": "b"}}
CATALOG = {**NODE, "Service": {"Service": "web", **FIELDS}, "Checks": [{**CHECK, "ServiceID": "w1"}, {"Name": "disk"}]}
QUERY = {"Name": "q", "Service": {"Service": "web", "Tags": ["v1"]}}
LOCK = {"Verb": "lock", "Key": "k2", "Value": "MQ==", "Session": "$session"}

# (method, path, body). $lease, $session and $query stand for IDs that the server chose.
SETUP = [
    ("POST", "/api/v1/leases", {"ttl": "1h"}),
    ("PUT", "/v1/session/create", {"Name": "s", "TTL": "1h", "LockDelay": "0s", "Behavior": "release"}),
    ("POST", "/v1/query", QUERY),
    ("PUT", "/api/v1/namespaces/default/services/alias", {"type": "external", "external_name": "example.org"}),
    ("PUT", INSTANCE, {"address": "10.0.0.1", "tags": ["v1"], "lease": "$lease"}),
    ("PUT", "/api/v1/namespaces/default/services/db/instances/i1", {"address": "10.0.0.2", "ttl": "1h"}),
    ("PUT", "/api/v1/kv/k1?lease=$lease", "1"),
    ("PUT", "/v1/kv/k1?acquire=$session&flags=1", "1"),
    ("PUT", "/v1/agent/service/register?replace-existing-checks=true", {"Name": "web", **FIELDS, "Check": CHECK}),
    ("PUT", "/v1/agent/service/register", {"Name": "db", **FIELDS, "ID": "d1", "Check": {**CHECK, "CheckID": "c2"}}),
    ("PUT", "/v1/catalog/register", CATALOG),
]
REQUESTS = [
    *SETUP,
    ("DELETE", SERVICE, None),
    ("DELETE", f"{SERVICE}/lost", None),
    ("DELETE", f"{SERVICE}/address", None),
    ("POST", f"{SERVICE}/identity", {"csr": "not a request"}),
    ("DELETE", f"{INSTANCE}?lease=$lease", None),
    ("PUT", f"{INSTANCE}/heartbeat?lease=$lease", None),
    ("PUT", f"{INSTANCE}/status?visible=cluster", {"status": "draining"}),
    ("PUT", f"{INSTANCE}/weight", {"weight": 2}),
    ("PUT", f"{INSTANCE}/holds/maintenance", None),
    ("DELETE", f"{INSTANCE}/holds/maintenance", None),
    ("PUT", "/api/v1/hosts/n1/maintenance", None),
    ("DELETE", "/api/v1/hosts/n1/maintenance", None),
    ("POST", "/api/v1/heartbeats", {"instances": [["default", "web", "i1"], ["default", "db", "i1"]]}),
    ("POST", "/api/v1/registrations", {"instances": [{"namespace": "a", "service": "web", "id": "i1", "body": {}}]}),
    ("PUT", "/api/v1/leases/$lease", None),
    ("DELETE", "/api/v1/leases/$lease", None),
    ("DELETE", "/api/v1/kv/k1?prefix=true", None),
    ("POST", "/api/v1/txn", {"then": [{"delete": {"key": "k1"}}, {"put": {"key": "k2", "value_base64": "MQ=="}}]}),
    ("POST", "/api/v1/cluster/members", {"id": "n1", "raft": "127.0.0.1:0"}),
    ("PUT", "/api/v1/cluster/members/n1", {"raft": "127.0.0.1:0"}),
    ("DELETE", "/api/v1/cluster/members/n1", None),
    ("POST", "/api/v1/cluster/leader", {"to": "n2"}),
    ("POST", "/api/v1/cluster/rotation", {"credential": "secret", "replace": "none"}),
    ("POST", "/api/v1/tokens", {"name": "spare", "allow": ["read"]}),
    *(("POST", f"/api/v1/tokens/spare/{action}", {"overlap": "1h"}) for action in ("rotate", "retire", "extend")),
    ("POST", "/api/v1/tokens/spare/rules", {"allow": ["read:*"]}),
    ("DELETE", "/api/v1/tokens/spare", None),
    ("POST", "/api/v1/revocations", {"token": "spare.secret"}),
    ("PUT", "/api/v1/issuers/web", {"issuer": "a", "audience": "b", "allow": ["read:{sub}"], "keys": Signer().pem}),
    ("DELETE", "/api/v1/issuers/web", None),
    ("PUT", "/api/v1/snapshot", "not a backup"),
    ("PUT", "/v1/agent/service/deregister/w1", None),
    ("PUT", "/v1/agent/service/maintenance/w1?enable=true&reason=r", None),
    ("PUT", "/v1/agent/maintenance?enable=true", None),
    ("PUT", "/v1/agent/check/register", {**CHECK, "ServiceID": "w1"}),
    *(("PUT", f"/v1/agent/check/{verb}/c1?note=n", None) for verb in ("deregister", "pass", "warn", "fail")),
    ("PUT", "/v1/agent/check/update/c1", {"Status": "passing", "Output": "o"}),
    ("POST", "/v1/catalog/register", CATALOG),
    ("PUT", "/v1/catalog/deregister", {"Node": "host", "ServiceID": "w1"}),
    ("POST", "/v1/catalog/deregister", {"Node": "host", "CheckID": "c1"}),
    ("DELETE", "/v1/kv/k1?recurse=true", None),
    ("PUT", "/v1/session/renew/$session", None),
    ("PUT", "/v1/session/destroy/$session", None),
    ("PUT", "/v1/txn", [{"KV": LOCK}, {"KV": {"Verb": "get", "Key": "k1"}}]),
    ("PUT", "/v1/event/fire/deploy?tag=v1", "payload"),
    ("PUT", "/v1/query/$query", QUERY),
    ("DELETE", "/v1/query/$query", None),
    ("PUT", "/api/v1/agents/e1", {"address": "10.0.0.4", "meta": {"a": "b"}, "datacenter": "dc1"}),
    ("PUT", "/api/v1/agents/e1/heartbeat", {"registration": "unknown", "revision": 1}),
    ("POST", "/api/v1/agents/e1/checks", {"renewals": [["default", "web", "i1", 0]]}),
    ("POST", "/api/v1/agents/e1/checks/secrets", {"history": "h1", "records": [["default", "web", "i1", 1]]}),
    ("POST", "/api/v1/agents/e1/corrections", {"action": "remove", "name": ["service", "web"], "history": "h1"}),
    ("POST", "/api/v1/agents/e1/calls", {"run": "a", "since": 0, "sequence": 0}),
    ("POST", "/api/v1/traefik", {"containers": []}),
    ("POST", "/api/v1/agents/e1/refusals", REFUSAL),
    ("POST", "/api/v1/agents/e1/ports", {"ports": []}),
    ("POST", "/api/v1/agents/e1/vouchers", None),
    ("PUT", "/api/v1/agents/e1/overlay", {"range": "10.210.0.0/16"}),
    ("DELETE", "/api/v1/agents/e1/overlay", None),
    *((method, "/api/v1/overlay/openings/shop/proxy", None) for method in ("PUT", "DELETE")),
    ("PUT", "/api/v1/agents/e1/roles", {"requests": [{"namespace": "shop", "service": "db"}]}),
    ("PUT", "/api/v1/projects/shop", {"active_hosts": {"web": "*"}}),
    ("DELETE", "/api/v1/projects/shop", None),
    ("POST", "/api/v1/agents/e1/leave", {"lock": ""}),
    ("DELETE", "/api/v1/agents/e1", None),
    ("PUT", "/api/v1/settings", {"consul_ids": "agent", "consul_zone": False}),
    ("POST", "/api/v1/renewals", {"leases": ["$lease"]}),
    *(("PUT", f"/v1/agent/{path}", None) for path in ("force-leave/e1", "reload", "join/10.0.0.1", "leave")),
    ("DELETE", "/v1/operator/raft/peer", None),
    ("PUT", "/v1/operator/autopilot/configuration", None),
    ("PUT", "/v1/snapshot", "not a snapshot"),
]
CREATED_IDS = {"/api/v1/leases": ("lease", "id"), "/v1/session/create": ("session", "ID"), "/v1/query": ("query", "ID")}
RULES = [("register:team-a",), ("read", "register:default/web"), ("register:default",), ("register:key:consul/kv/*",)]
# None of these may be a valid short TTL: an expiry would change the state during an unrelated request.
WORDS = ["", "web", "db", "alias", "w1", "d1", "c1", "c2", "-1", "000000000000000f", "x" * 600]
VALUES = [*WORDS, None, True, -1, 2**70, [], [""], {}, "\x00", "%" * 128, "x" * limits.VALUE_BYTES_MAX]


def mutate(rng, value):
    """Replace one part of a JSON value."""
    if not value or not isinstance(value, dict | list) or rng.random() < 0.1:
        return rng.choice(VALUES)
    key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
    copy = value.copy()
    copy[key] = mutate(rng, value[key])
    return copy


def mutate_path(rng, path):
    """Replace one name or query value, or add a query parameter."""
    parts = list(re.finditer(r"\$\w+|(?<==)\w+|\b(?:web|db|[ikwcn]1)\b", path))
    if parts and rng.random() < 0.6:
        part = rng.choice(parts)
        return path[: part.start()] + rng.choice(WORDS) + path[part.end() :]
    name = rng.choice(["visible", "if_revision", "lease", "cas", "index", "wait", "stale", "consistent"])
    return f"{path}{'&' if '?' in path else '?'}{name}={rng.choice(WORDS)}"


def observe(registry):
    """Return the state and the lease deadlines. The revision covers all keys, services and instances."""
    store = registry.store
    deadlines = registry.lead.lessor.remaining(store.lease_terms(), 0.0)
    members = [(member.id, member.raft) for member in registry.status().members]
    leases = {lease.id: (lease, deadlines[lease.id]) for lease in store.leases()}
    return {"revision": (store.history, store.revision), "tokens": store.tokens(), "members": members, **leases}


class Client:
    """An HTTP client that checks the property on every request."""

    def __init__(self, session, registry, operator):
        self.session, self.registry, self.operator = session, registry, operator
        self.ids = {}
        self.statuses = Counter()

    async def send(self, method, path, body, secret=None):
        fill = functools.partial(re.sub, r"\$(\w+)", lambda match: self.ids[match[1]])
        data = None if body is None else fill(json.dumps(body)).encode()
        headers = {"Authorization": f"Bearer {secret or self.operator}"}
        before = observe(self.registry)
        async with self.session.request(method, fill(path), data=data, headers=headers) as response:
            text = await response.text()
        self.statuses[response.status] += 1
        if 400 <= response.status < 500:
            assert observe(self.registry) == before, f"{method} {path:.200} {data!r:.400}: {text:.200}"
        elif response.ok and path in CREATED_IDS:
            name, field = CREATED_IDS[path]
            self.ids[name] = json.loads(text)[field]
        return response.status


@pytest.fixture(params=[feature_levels.FLOOR, feature_levels.LEVEL], ids="level{}".format)
async def client(request, start_members, monkeypatch):
    [node] = await start_members(1, request.param)
    await until(lambda: node.registry.status().level == request.param)
    secret, token = tokens.generate("operator@n1", ("operate",))
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    app = make_app(node.registry, resolver=None, settings=ApiSettings("cluster.local", frozenset(), "none", token))
    runner = await serve(app, [listener], shutdown_timeout_s=0.2)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{listener.getsockname()[1]}") as session:
        client = Client(session, node.registry, secret)
        # Lease time moves 1 ms per request: every renewal shows, and nothing expires or is checkpointed meanwhile.
        start = node.registry.lead.now()
        monkeypatch.setattr(node.registry.lead, "now", lambda: start + client.statuses.total() / 1000)
        for setup in SETUP:
            assert await client.send(*setup) < 300, setup
        yield client
    await runner.cleanup()


def test_every_write_route_has_a_request():
    samples = [f"{method} {path.partition('?')[0]}" for method, path, _ in REQUESTS]
    patterns = [
        f"{method} {re.sub(r'{[^}]+}', '[^/]+', route.pattern)}"
        for route in (*ROUTES, *CONSUL_ROUTES)
        for method, endpoint in route.methods.items()
        if method != "GET" and endpoint.permission in ("register", "operate")
    ]
    assert [pattern for pattern in patterns if not any(re.fullmatch(pattern, sample) for sample in samples)] == []


@pytest.mark.parametrize("seed", range(scaled(1, 8)))
async def test_http_4xx_has_no_effect(client, seed):
    rng = random.Random(seed)
    limited = [tokens.generate(f"limited-{number}", rules) for number, rules in enumerate(RULES)]
    for _, token in limited:
        await client.registry.write(PutToken(token))
    for method, path, body in rng.sample(REQUESTS, len(REQUESTS)):
        for setup in SETUP:
            await client.send(*setup)
        for secret, _ in limited:
            await client.send(method, path, body, secret)
        for _ in range(scaled(2, 8) if body is None else scaled(5, 40)):
            secret = rng.choice(limited)[0] if rng.random() < 0.3 else None
            if body is None or rng.random() < 0.2:
                await client.send(method, mutate_path(rng, path), body, secret)
            else:
                await client.send(method, path, mutate(rng, body), secret)
    assert {200, 400, 403, 404, 409} <= set(client.statuses)


def random_update(rng):
    message = dns.update.UpdateMessage("cluster.local")
    hosts = [f"{name}.default.svc" for name in ("h1.web", "h1.web", "h2.web", "i1.web", "h1.alias", "web")]
    host = rng.choice(hosts)
    port = ("_http._tcp.web.default.svc", 5, "SRV", f"0 1 {rng.choice([0, 80])} {host}.cluster.local.")
    steps = [
        (message.add, host, 5, "A", rng.choice(["10.0.0.7", "10.0.0.8"])),
        (message.add, rng.choice(hosts), 5, "A", "10.0.0.9"),
        (message.add, host, 5, "TXT", "text"),
        (message.add, *port),
        (message.delete, host),
        (message.present, rng.choice(hosts)),
        (message.absent, rng.choice(hosts), "A"),
    ]
    for step, *arguments in rng.sample(steps, rng.randint(1, 3)):
        step(*arguments)
    return message.to_wire()[: -1 if rng.random() < 0.1 else None]


async def test_dns_update_error_has_no_effect(client):
    rng, rcodes = random.Random(0), set()
    updates = UpdateHandler(client.registry, "cluster.local", DnsSettings())
    for number in range(200):
        message, before = random_update(rng), observe(client.registry)
        rcode = await updates.apply(frames.Update(1, message, number.to_bytes(8, "big"), "writer"))
        assert rcode == codes.NOERROR or observe(client.registry) == before, message
        rcodes.add(rcode)
    assert {codes.NOERROR, codes.FORMERR, codes.REFUSED, codes.NXDOMAIN, codes.YXRRSET} <= rcodes
