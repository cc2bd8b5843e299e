"""Call the agent on localhost with py-consul and its default settings. Arguments: this host's name and address."""

import sys
import time

import consul

node, address = sys.argv[1:]
client = consul.Consul()


def wait_for_instances(expected):
    """Follow the passing instances of this host with blocking queries."""
    index, deadline = None, time.monotonic() + 60
    while time.monotonic() < deadline:
        index, entries = client.health.service("py", passing=True, index=index, wait="10s")
        found = [
            (entry["Node"]["Address"], entry["Service"]["Port"]) for entry in entries if entry["Node"]["Node"] == node
        ]
        if found == expected:
            return
    raise TimeoutError(f"found {found}, expected {expected}")


assert client.agent.self()["Config"]["NodeName"] == node
assert sorted(member["Name"] for member in client.agent.members()) == ["n1", "n2", "n3", "n4", "n5"]
assert client.status.leader() in client.status.peers()

assert client.agent.service.register("py", port=8080, check=consul.Check.http("http://localhost:8080/", "1s"))
wait_for_instances([(address, 8080)])
assert list(client.agent.services()) == ["py"]
assert "py" in client.catalog.node(node)[1]["Services"]

assert client.agent.check.register("disk", consul.Check.ttl("5m"))  # a node check, which starts critical
wait_for_instances([])
assert client.agent.check.ttl_pass("disk", notes="10% used")
wait_for_instances([(address, 8080)])
assert client.agent.checks()["disk"]["Output"] == "10% used"
assert client.agent.check.deregister("disk")

session = client.session.create(ttl=30, lock_delay=0)
assert client.session.info(session)[1]["Node"] == node
assert client.kv.put(f"py/{node}", "mine", acquire=session)
assert client.kv.get(f"py/{node}")[1]["Session"] == session
assert client.session.renew(session)["ID"] == session
assert client.session.destroy(session)
assert "Session" not in client.kv.get(f"py/{node}")[1]
assert client.kv.delete(f"py/{node}")
assert client.kv.get(f"py/{node}")[1] is None
print("done")
