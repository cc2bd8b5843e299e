"""Only a host's tracker may give an instance a cluster address, whichever API registers it."""

import itertools

import pytest

from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from harness.api.mounted import if_mounted
from harness.api.registry import MemoryRegistry
from harness.api.server import serving

WEB = "/api/v1/namespaces/default/services/web/instances/a"
ADDRESS = {"container.cluster_address": "10.210.1.2"}
PORTS = {"container.cluster_ports": "80/tcp"}
EUREKA = {"instanceId": "a", "app": "WEB", "hostName": "10.0.0.7", "ipAddr": "10.0.0.7", "status": "UP"}


def native(meta):
    return "PUT", WEB, {"address": "10.0.0.7", "meta": meta}


def batch(meta):
    item = {"namespace": "default", "service": "web", "id": "a", "body": native(meta)[2]}
    return "POST", "/api/v1/registrations", {"instances": [item]}


def consul_agent(meta):
    return "PUT", "/v1/agent/service/register", {"Name": "web", "ID": "a", "Address": "10.0.0.7", "Meta": meta}


def consul_catalog(meta):
    service = {"Service": "web", "ID": "a", "Meta": meta}
    return "PUT", "/v1/catalog/register", {"Node": "vm", "Address": "10.0.0.7", "Service": service}


def eureka(meta):
    return "POST", "/eureka/apps/WEB", {"instance": EUREKA | {"dataCenterInfo": {"name": "MyOwn"}, "metadata": meta}}


APIS = [native, batch, consul_agent, consul_catalog, *if_mounted("eureka", eureka)]


class Cluster:
    """A cluster that requires tokens."""

    def __init__(self, registry, api):
        self.registry, self.api = registry, api
        self._numbers = itertools.count()

    async def send(self, rule, method, path, body=None):
        secret, token = tokens.generate(f"client-{next(self._numbers)}", (rule,))
        self.registry.apply(PutToken(token))
        headers = {"Authorization": f"Bearer {secret}", "Content-Type": "application/json"}
        return await self.api.request(method, path, body, headers)

    def stored_meta(self):
        records = self.registry.store.instances("default", "web").values()
        return {key: value for record in records for key, value in record.spec.meta}


@pytest.fixture
async def cluster():
    registry = MemoryRegistry()
    registry.enable_agents()
    async with serving(registry, "none") as api:
        yield Cluster(registry, api)


@pytest.mark.parametrize("meta", [ADDRESS, PORTS])
@pytest.mark.parametrize("request_for", APIS)
async def test_application_cannot_set_the_keys(cluster, request_for, meta):
    response = await cluster.send("register:default", *request_for(meta))

    assert b"only by the container tracker" in response.body
    assert cluster.stored_meta() == {}


@pytest.mark.parametrize("request_for", APIS)
async def test_application_can_repeat_the_keys_but_not_change_them(cluster, request_for):
    await cluster.send("operate", *request_for(ADDRESS))

    await cluster.send("register:default", *request_for(ADDRESS | {"version": "2"}))
    assert cluster.stored_meta().items() >= (ADDRESS | {"version": "2"}).items()

    await cluster.send("register:default", *request_for({"container.cluster_address": "10.210.9.9"}))
    assert cluster.stored_meta().items() >= ADDRESS.items()


async def test_application_cannot_take_a_container_away_from_its_tracker(cluster):
    await cluster.send("operate", *native(ADDRESS | {"container.host": "h1"}))

    response = await cluster.send("register:default", *native(ADDRESS))

    assert response.status == 403


async def test_response_can_be_put_back_with_the_same_addresses(cluster):
    await cluster.send("operate", *native(ADDRESS | PORTS))
    view = (await cluster.send("register:default", "GET", WEB)).json

    assert (await cluster.send("register:default", "PUT", WEB, view | {"weight": 3})).status == 200
    assert (await cluster.send("register:default", "PUT", WEB, view | {"addresses": ["10.0.0.8"]})).status == 403


@pytest.mark.parametrize(("namespace", "status"), [("default@east", 201), ("default", 403)])
async def test_only_a_mirror_of_another_site_keeps_the_keys(cluster, namespace, status):
    path = f"/api/v1/namespaces/{namespace}/services/web/instances/a"
    body = {"address": "10.0.0.7", "meta": ADDRESS, "mirror": {"sync": "cluster/east"}}

    assert (await cluster.send(f"register:{namespace}", "PUT", path, body)).status == status


@pytest.mark.parametrize("rule", ["operate:default", "register:*"])
async def test_wide_rule_counts_only_if_it_can_act_as_a_host(cluster, rule):
    response = await cluster.send(rule, *native(ADDRESS))

    assert response.status == (201 if rule == "register:*" else 403)
