"""Random writes to a small Consul catalog, for the property tests of its reads."""

import random
from typing import Any

from discovery.base.command import Revoke

SERVICES = ["web", "my_db"]
NODES = ["h1", "h1.example", "h 2"]


async def random_write(rng: random.Random, client: Any, agents: list[Any], registry: Any) -> None:
    """Send a write. It may be refused, for example because it names a check that does not exist."""
    pick = rng.choice
    id, name, node, agent = pick("ab"), pick(SERVICES), pick(NODES), pick(agents)
    status, tags, text = pick(["passing", "warning", "critical"]), [pick("xyz")], pick(["one", "two", "three"])
    host = {"Node": node, "Address": pick(["192.0.2.1", "192.0.2.2"]), "SkipNodeUpdate": rng.random() < 0.8}
    check = {"CheckID": pick("cd"), "Name": "c", "Status": status, "ServiceID": pick(["", id])}
    ttl = {"TTL": "10s", "Status": "passing"}
    native = f"/api/v1/namespaces/default/services/{name}/instances/{id}"
    writes = [
        *[("PUT", "/v1/catalog/register", host | {"Service": {"ID": id, "Service": name, "Tags": tags}})] * 3,
        *[("PUT", "/v1/catalog/register", host | {"Check": check})] * 3,
        ("PUT", "/v1/catalog/register", host | {"NodeMeta": {"rack": text}, "SkipNodeUpdate": False}),
        *[("PUT", "/v1/catalog/deregister", {"Node": node, "CheckID": check["CheckID"]})] * 2,
        ("PUT", "/v1/catalog/deregister", {"Node": node, "ServiceID": pick([id, id, ""])}),
        *[("PUT", "/v1/agent/service/register", {"ID": id, "Name": name, "Tags": tags, "Check": ttl})] * 2,
        ("PUT", f"/v1/agent/service/deregister/{id}", None),
        ("PUT", "/v1/agent/check/register", {"Name": "disk", **ttl}),
        *[("PUT", f"/v1/agent/check/pass/{pick(['disk', f'service:{id}'])}?note={text}", None)] * 5,
        ("PUT", f"/v1/agent/check/{pick(['warn', 'fail', 'deregister'])}/{pick(['disk', f'service:{id}'])}", None),
        ("PUT", f"/v1/agent/maintenance?enable={pick(['true', 'false'])}", None),
        ("PUT", native, {"address": "10.0.0.7", "tags": tags, "status": pick(["ready", "draining"])}),
        ("DELETE", native, None),
    ]
    if rng.random() < 0.03 and (leases := sorted(registry.store.lease_terms())):
        await registry.write(Revoke(pick(leases)))
    method, path, body = pick(writes)
    assert (await (agent if "/agent/" in path else client).request(method, path, body)).status < 500
