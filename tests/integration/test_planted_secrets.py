"""Plant a secret in every place that can hold one, and search for them with each token that the manual recommends.

The routes come from the route table, and the tokens from the manual, so a new one is searched without a change here.
"""

import base64
import contextlib
import gzip
import itertools
import json
import re
import secrets
import uuid
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import pytest

from discovery.api.routes import ALL_ROUTES
from discovery.base.feature_levels import FLOOR, LEVEL
from harness import manual_tokens
from harness.cluster.installations import Host
from harness.cluster.nodes import bearer
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.fakes.guarded_service import GuardedService, files_of, guarded_service
from harness.jwts import AUDIENCE, ISSUER, Signer
from harness.waiting import eventually

WAIT_S = 60
KEY = f"terraform/{secrets.token_hex(8)}"
LEASED_KEY = f"locks/{secrets.token_hex(8)}"
CONSUL_KEY = f"vault/{secrets.token_hex(8)}"
CHECK_ID = "service:guarded-consul:1"
QUERIES = {
    "prefix": ["prefix=true", "prefix=true&folders=true"],
    "key_prefix": [f"key_prefix={prefix}" for prefix in ("", "terraform/", "consul/", "consul/kv/")],
    "namespace": ["namespace=default"],
    "consul": ["consul=true"],
    "overview": ["overview=instances", "overview=services"],
    "name": ["name=guarded.default.svc.cluster.local"],
}
"""What to ask a route that accepts a parameter."""
PARAMETER = re.compile(r"\{(\w+)[*+]?\}")


class Holder(NamedTuple):
    name: str
    rules: Sequence[str]
    token: str


class Secret(NamedTuple):
    place: str
    text: str
    is_for: Callable[[Holder], bool]


class Request(NamedTuple):
    method: str
    path: str
    body: object = None
    level: int = LEVEL


def nobody(holder: Holder) -> bool:
    return False


def operators(holder: Holder) -> bool:
    return "operate" in holder.rules


def readers_of(key: str) -> Callable[[Holder], bool]:
    def may_read(holder: Holder) -> bool:
        patterns = [rule.partition(":key:")[2] for rule in holder.rules]
        return operators(holder) or any(fnmatchcase(key, pattern) for pattern in patterns)

    return may_read


def any_edge(holder: Holder) -> bool:
    """A token that edges share is for the checks of each of them. One from a join is not."""
    return operators(holder) or ("register:system/agents" in holder.rules and holder.name != "unrelated-edge")


def readers_of_sessions(holder: Holder) -> bool:
    """Every edge has the sessions, but not the names of the keys that they lock."""
    return readers_of("consul/kv/any")(holder) or "register:system/agents" in holder.rules


def traefik(holder: Holder) -> bool:
    return operators(holder) or "read:system/traefik" in holder.rules


def spellings(text: str) -> list[bytes]:
    """Return a text, and what base64 makes of it at each offset."""
    plain = text.encode()
    return [plain, *(base64.b64encode(plain[offset:])[:-4] for offset in range(3))]


class Site:
    """A node, the edge e1 that runs checks, and the unrelated edge e2."""

    def __init__(self, cluster: SecuredCluster) -> None:
        self.node, self.edge, self.unrelated = cluster.node, cluster.edge, cluster.join(id="e2")
        self.secrets: list[Secret] = []
        self._join_token = cluster.join_edge[1]

    def call(self, method: str, path: str, body: object = None, **options: str):
        response = self.node.request(method, path, body, **options)
        assert response.status < 300, response.body
        return response

    def new(self, place: str, is_for: Callable[[Holder], bool]) -> str:
        self.secrets.append(Secret(place, secrets.token_hex(12), is_for))
        return self.secrets[-1].text

    def plant_keys(self) -> None:
        stored = f"consul/kv/{CONSUL_KEY}"
        for key in (KEY, LEASED_KEY, stored):
            self.secrets.append(Secret(f"the name of {key}", key.rpartition("/")[2], readers_of(key)))
        self.call("PUT", f"kv/{KEY}", self.new("a key", readers_of(KEY)).encode())
        self.lease = self.call("POST", "leases", {"ttl": 3600}).json()["id"]
        self.call("PUT", f"kv/{LEASED_KEY}?lease={self.lease}", self.new("a lock", readers_of(LEASED_KEY)).encode())
        self.call("PUT", "namespaces/default/services/locker/instances/a", {"address": "10.0.0.1", "lease": self.lease})

        self.session = self.call("PUT", "/v1/session/create", {"Name": "vault"}).json()["ID"]
        self.secrets.append(Secret("the ID of a session", self.session, readers_of_sessions))
        value = self.new("a Consul key", readers_of(stored)).encode()
        self.call("PUT", f"/v1/kv/{CONSUL_KEY}?acquire={self.session}", value)
        query = {"Name": "guarded", "Session": self.session, "Service": {"Service": "guarded-consul"}}
        self.call("POST", "/v1/query", query | {"Token": self.new("the token of a query", nobody)})

    def plant_checks(self, of_edge: GuardedService, of_node: GuardedService) -> None:
        for service, host, name, is_for in (
            (of_edge, self.edge, "guarded", any_edge),
            (of_node, self.node, "of-node", operators),
        ):
            service.register(host, name)
            self.secrets.append(Secret(f"the checks of {host.id}", service.password, is_for))
        of_edge.wait_passing(self.unrelated, "guarded")
        of_node.wait_passing(self.unrelated, "of-node")

    def plant_labels(self) -> None:
        container = secrets.token_hex(6)
        self.node.register("app", "a", "10.0.0.2", ttl=None, meta={"container.id": container})
        labels = {"traefik.http.middlewares.auth.basicauth.users": self.new("a label", traefik)}
        offer = {"namespace": "default", "service": "app", "id": "a", "container": container, "port": 80}
        self.call("POST", "traefik", {"containers": [offer | {"labels": labels}]})

    def plant_credentials(self) -> None:
        imported = str(uuid.uuid4())
        self.call("POST", "tokens", {"name": "imported", "allow": ["register:default"], "secret": imported})
        self.edge.request("PUT", f"/v1/agent/service/register?token={imported}", {"Name": "with-token"}, token="")
        signer = Signer()
        issuer = {"issuer": ISSUER, "audience": AUDIENCE, "allow": ["read if sub=*"], "keys": signer.jwks}
        self.call("PUT", "issuers/ci", issuer)
        jwt = signer.sign()
        self.of_login = self.call("POST", "login", {"jwt": jwt}, token="").json()["token"]
        credentials = {
            "an imported token": imported,
            "a JWT": jwt.rpartition(".")[2],
            "a join token": self._join_token[-40:],
            "the operator's token": self.node.token.partition(".")[2],
            "the node's local token": (self.node.data / "operator-token").read_text().strip().rpartition(".")[2],
            "the token of e1": (self.edge.home / "edge.token").read_text().strip().partition(".")[2],
            "the CA key": (self.node.data / "tls/ca-key.pem").read_text().splitlines()[2],
        }
        self.secrets += [Secret(place, text, nobody) for place, text in credentials.items()]

    def holders(self) -> list[Holder]:
        """Create the manual's tokens. One whose rules are part of another's for the same secrets would add nothing."""
        recipes = [Holder(name, rules, "") for rules, name in manual_tokens.recommended().items()]
        widest = [
            recipe
            for recipe in recipes
            if not any(
                set(recipe.rules) < set(other.rules) and self.due(recipe) == self.due(other) for other in recipes
            )
        ]
        holders = [
            recipe._replace(token=self.node.create_token(f"{recipe.name}-{number}", *recipe.rules))
            for number, recipe in enumerate(widest)
        ]
        of_edge = (self.unrelated.home / "edge.token").read_text().strip()
        return [
            *holders,
            Holder("unrelated-edge", ["read", "register:system/agents"], of_edge),
            Holder("login", ["read"], self.of_login),
            Holder("anonymous", [], ""),
        ]

    def due(self, holder: Holder) -> set[str]:
        return {secret.place for secret in self.secrets if secret.is_for(holder)}

    def places_in(self, data: bytes, sent: str = "") -> set[str]:
        """Return the places whose secrets are in some data. An error may repeat what the client has ``sent``."""
        if data.startswith(b"\x1f\x8b"):
            data = gzip.decompress(data)
        unknown = (secret for secret in self.secrets if secret.text not in sent)
        return {secret.place for secret in unknown if any(form in data for form in spellings(secret.text))}

    def paths(self, pattern: str) -> list[str]:
        """Return the paths of a route that lead to the secrets."""
        is_consul = pattern.startswith("/v1/")
        keys = ["", CONSUL_KEY, "vault/"] if is_consul else ["", KEY, "terraform/", "consul/", "consul/check/"]
        samples = {
            "namespace": ["default"],
            "service": ["guarded", "guarded-consul"],
            "app": ["guarded"],
            "key": keys,
            "lease": [self.lease],
            "id": [self.session if "/session/" in pattern else "guarded-consul" if is_consul else "a"],
            "name": ["e1", "n1"] if re.search("/(node|agents|hosts)", pattern) else ["guarded-consul"],
            "node": ["n1"],
            "state": ["any"],
            "file": ["main.js"],
        }
        if "/query/" in pattern:
            samples["id"] = ["guarded"]
        choices = [samples.get(name, ["default"]) for name in PARAMETER.findall(pattern)]
        return [PARAMETER.sub("{}", pattern).format(*values) for values in itertools.product(*choices)]

    def reads(self) -> Iterator[Request]:
        """Yield every GET, and the reads that have a body."""
        for route in ALL_ROUTES:
            if endpoint := route.methods.get("GET"):
                queries = ["", *(query for name in sorted(endpoint.query) for query in QUERIES.get(name, ()))]
                queries += ["recurse", "keys", "raw"] if route.pattern.startswith("/v1/kv/") else []
                for path, query in itertools.product(self.paths(route.pattern), queries):
                    yield Request("GET", f"{path}?{query}".removesuffix("?"))
        yield Request("GET", "/api/v1/feed", level=FLOOR)
        for key in (KEY, "terraform/", "consul/"):
            yield Request("POST", "/api/v1/txn", {"then": [{"get": {"key": key, "prefix": key.endswith("/")}}]})
        yield Request("PUT", "/v1/txn", [{"KV": {"Verb": "get-tree", "Key": ""}}])
        yield Request("PUT", "/v1/txn", [{"Check": {"Verb": "get", "Check": {"Node": "e1", "CheckID": CHECK_ID}}}])
        for host, service in (("e1", "guarded"), ("n1", "of-node"), ("e2", "guarded")):
            found = self.call("GET", f"namespaces/default/services/{service}/instances/a")
            records = [["default", service, "a", found.json()["revision"]]]
            body = {"history": found.headers["x-registry-history"], "records": records}
            yield Request("POST", f"/api/v1/agents/{host}/checks/secrets", body)

    def writes(self) -> list[Request]:
        """Return every other request, and last those that may remove a secret."""
        found = [
            (
                method == "DELETE" or bool(re.search(r"(\{id\}|\{key\*\}|leave)$|deregister|destroy", route.pattern)),
                request,
            )
            for route in ALL_ROUTES
            for method in route.methods.keys() - {"GET"}
            for request in [Request(method, self.paths(route.pattern)[0], {} if route.methods[method].body else None)]
        ]
        return [request for _, request in sorted(found, key=lambda item: (item[0], item[1][:2]))]


def fetch(connection: HTTPConnection, holder: Holder, request: Request) -> bytes:
    """Return the headers and the body of a response, or of a watch up to the end of its state."""
    headers = bearer(holder.token) if holder.token else {}
    if request.path.startswith("/api/v1/feed"):
        headers["X-Registry-Level"] = str(request.level)
    body = None if request.body is None else json.dumps(request.body)
    connection.request(request.method, request.path, body, headers)
    response = connection.getresponse()
    if response.status == 200 and request.path.startswith("/api/v1/watch"):
        state = b"".join(itertools.takewhile(lambda line: b'"synced"' not in line, response))
        response.close()
        connection.close()
        return state
    data = response.read()
    return (gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data) + response.headers.as_bytes()


def search(site: Site, host: Host, holders: Sequence[Holder], requests: Sequence[Request]) -> dict[Holder, dict]:
    """Return for each holder the places whose secrets it got, each with a request that showed it."""
    found: dict[str, dict[str, str]] = {holder.token: {} for holder in holders}
    with host.connect() as connection:
        for request, holder in itertools.product(requests, holders):
            for place in site.places_in(fetch(connection, holder, request), sent=repr(request)):
                found[holder.token][place] = f"{request.method} {request.path} at {host.id}"
    return {holder._replace(rules=tuple(holder.rules)): found[holder.token] for holder in holders}


def leaks(site: Site, found: dict[Holder, dict], also_due: Callable[[Holder, str], bool] | None = None) -> list[str]:
    return [
        f"{holder.name} {holder.rules} gets {place} from {request}"
        for holder, places in found.items()
        for place, request in places.items()
        if place not in site.due(holder) and not (also_due and also_due(holder, place))
    ]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        services = [stack.enter_context(guarded_service()) for _ in range(2)]
        site = Site(stack.enter_context(secured_cluster(tmp_path)))
        site.plant_keys()
        site.plant_labels()
        site.plant_credentials()
        site.plant_checks(*services)
        yield site


def test_manual_gives_monitoring_only_the_services() -> None:
    recipes = manual_tokens.recommended()
    assert recipes[("read:*",)] in ("prometheus", "chart-metrics")
    assert ("read",) not in recipes


@pytest.mark.timeout(600)
def test_each_recommended_token_finds_only_the_secrets_that_it_is_for(site: Site) -> None:
    holders, reads = site.holders(), list(site.reads())
    of_keys = {secret.place for secret in site.secrets if secret.is_for(Holder("", ["read:key:*"], ""))}

    at_node = search(site, site.node, holders, reads)
    assert leaks(site, at_node) == []
    (operator,) = filter(operators, at_node)
    # The search works. Only a host with the container network serves labels.
    assert at_node[operator].keys() == site.due(operator) - {"a label"}
    assert leaks(site, search(site, site.unrelated, holders, reads)) == []

    assert site.node.register("last", "a", "10.0.0.3", ttl=None).status == 201
    eventually(lambda: b"10.0.0.3" in files_of(site.unrelated.data).get("edge.state2", b""), WAIT_S, "a save")
    on_disk = set().union(*map(site.places_in, files_of(site.unrelated.data).values()))
    assert on_disk == {"the ID of a session"}

    site.call("PUT", "settings", {"edge_keys": True})
    eventually(lambda: KEY.encode() in files_of(site.unrelated.data).get("edge.state2", b""), WAIT_S, "the keys")
    key_reads = [request for request in reads if re.search("/(kv|watch|feed|session|leases|query)", request.path)]
    with_keys = search(site, site.unrelated, holders, key_reads)
    assert (
        leaks(site, with_keys, lambda holder, place: place in of_keys and "register:system/agents" in holder.rules)
        == []
    )
    site.call("PUT", "settings", {"edge_keys": False})

    hosts = (site.node, site.edge, site.unrelated)
    assert set().union(*(site.places_in(host.request("GET", "/metrics").body) for host in hosts)) == set()
    others = [holder for holder in holders if not operators(holder)]  # an operator would stop the node
    assert leaks(site, search(site, site.node, others, site.writes())) == []
    # The log has the paths of refused requests, and so what the search itself has sent.
    sent = repr(reads) + repr(site.writes())
    assert set().union(*(site.places_in(host.log().encode(), sent) for host in hosts)) == set()
