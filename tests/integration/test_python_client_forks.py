"""Both Python clients after a fork. Each scenario runs in a new interpreter, so that the test process never forks."""

import subprocess
import sys

from harness.cluster.nodes import Node

PRELUDE = """
import asyncio, contextlib, os, sys, time
from discovery.client import AsyncClient, Client, ClientClosed, LockLost, LockTimeout

URL, NAME = sys.argv[1:]

def raises(error, call):
    try:
        call()
    except error:
        return True

def wait_for(condition):
    while not condition():
        time.sleep(0.01)

def sockets():
    links = []
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            links.append(os.readlink(f"/proc/self/fd/{fd}"))
    return {link for link in links if link.startswith("socket:")}

def join():
    assert os.wait()[1] == 0
"""

BLOCKING = """
client = Client(URL, timeout=60)
registration = client.register(NAME, id="a", ttl=600)
group = client.register_many([{"service": NAME, "id": "b"}], ttl=600)
cache, closed = client.watch(NAME), client.watch(NAME)
closed.close()
lock = client.lock(NAME, ttl=600, timeout=0).acquire()
connections = sockets()
if os.fork() == 0:
    assert connections and not connections & sockets()
    assert (lock.held, lock.lost.is_set()) == (False, True)
    assert raises(LockLost, lock.check) and raises(LockLost, lambda: client.kv.put(NAME, "1", lock=lock))
    assert registration.state == "closed" and raises(ClientClosed, lambda: registration.set_status("draining"))
    assert not closed.connected
    for item in (registration, group):
        item.close()
    lock.release()
    assert raises(LockTimeout, lock.acquire)
    client.register(NAME, id="c", ttl=600)
    wait_for(lambda: cache.connected and len(cache.instances()) == 3)
    client.register(NAME, id="d", ttl=600)
    wait_for(lambda: len(cache.instances()) == 4)
    sys.exit()  # runs the exit handlers
join()
assert [item.id for item in client.instances(NAME, strong=True)] == ["a", "b"]
assert registration.state == "registered"
client.kv.put(NAME, "1", lock=lock)
client.register(NAME, id="e")
wait_for(lambda: [item.id for item in cache.instances()] == ["a", "b", "e"])
"""

ASYNCIO = """
client = AsyncClient(URL, timeout=60)
unstarted = client.register(NAME, id="c", ttl=600)

async def child(registration, cache, lock):
    assert not cache.connected and "fork" in str(cache.error) and raises(ClientClosed, cache.pick)
    assert (registration.state, lock.held, lock.lost.is_set()) == ("closed", False, True)
    await unstarted
    assert len(await client.instances(NAME, strong=True)) == 2
    for close in (registration.close, cache.close, lock.release, client.close):
        await close()

async def parent():
    async with client, client.register(NAME, id="a", ttl=600) as registration, client.watch(NAME) as cache:
        lock = await client.lock(NAME, ttl=600).acquire()
        await client.instances(NAME)
        if os.fork() == 0:
            try:
                asyncio.run(child(registration, cache, lock))
            except BaseException:
                sys.excepthook(*sys.exc_info())
            os._exit(0)
        join()
        assert [item.id for item in await client.instances(NAME, strong=True)] == ["a"]
        await client.kv.put(NAME, "1", lock=lock)

asyncio.run(parent())
"""


def run(node: Node, name: str, scenario: str) -> None:
    argv = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PRELUDE + scenario, node.url, name]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=100, check=False)
    assert (result.returncode, result.stderr) == (0, "")


def test_child_restarts_a_cache_and_leaves_the_rest_to_its_parent(node: Node) -> None:
    run(node, "blocking", BLOCKING)


def test_child_of_an_event_loop_gets_errors_for_what_its_parent_started(node: Node) -> None:
    run(node, "asyncio", ASYNCIO)
