"""Clients of a simulated cluster: writers, readers, and lease holders that register, send heartbeats and die.

Some writers retry with an Idempotency-Key until the write is acknowledged. Some of those repeat it again much later.
"""

from functools import partial
from typing import Any

from discovery.base.command import Idempotency, Put, Register, Written, encode
from discovery.base.model import Instance
from harness.sim.invariants import Violation
lazy from discovery.cluster.store import Store
lazy from harness.sim.invariants import Invariants
lazy from harness.sim.network import World
lazy from harness.sim.node import SimNode

_HOLDERS = 6


class LeaseHolder:
    """One instance. It registers, sends a heartbeat every quarter of its TTL with occasional lapses, and may die."""

    def __init__(self, number: int, clients: Clients) -> None:
        self._clients = clients
        self._world, self._invariants = clients.world, clients.invariants
        self.name = f"i{number}"
        self._ttl_s = self._world.random.choice((1.0, 1.5, 2.5))
        self._lease: int | None = None
        self._has_host_name = number >= _HOLDERS - 2
        self.dead = False

    def die(self) -> None:
        """Stop sending heartbeats."""
        self.dead = True

    def start(self) -> None:
        """Start after a random delay."""
        self._world.after(self._world.between(0.5, 2.0), self._tick)

    def _tick(self) -> None:
        if self.dead:
            return
        # After a lapse the heartbeat finds its lease checkpointed, or races with the eviction.
        lapse = self._world.now < self._clients.until and self._world.chance(0.1)
        lapse_s = self._ttl_s + self._world.between(*self._world.random.choice(((-0.5, 0.0), (0.02, 0.06))))
        self._world.after(lapse_s if lapse else self._ttl_s / 4, self._tick)
        node = self._clients.pick()
        if node is None:
            return
        if self._lease is None:
            self._register(node, 0)
        elif not self._clients.quiet and self._world.chance(0.1):
            self._register(node, self._lease)
        else:
            self._heartbeat(node, self._lease)

    def _register(self, node: SimNode, holder: int) -> None:
        """Register. If ``holder`` names a lease, that lease is kept and its TTL restarts."""
        sent = self._world.now
        lease = self._clients.new_lease(self._ttl_s)
        if self._has_host_name:
            spec = Instance("default", "web", self.name, ("db.example",), node="e1", warning=True, local=True)
        else:
            spec = Instance("default", "web", self.name, ("10.0.0.1",), host="e1", locality="eu/a")
        command = Register(spec, False, int(self._ttl_s * 1000), True, 0, holder, lease)

        def on_result(result: Any) -> None:
            if isinstance(result, Written) and result.lease is not None:
                self._lease = result.lease.id
                self._invariants.heartbeat_acknowledged(self._lease, sent)
            elif not isinstance(result, Exception):
                self._lease = None

        node.propose(encode(command), on_result)

    def _heartbeat(self, node: SimNode, lease: int) -> None:
        sent = self._world.now

        def on_result(result: Any) -> None:
            if isinstance(result, Exception):
                return
            if result.renewed:
                self._invariants.heartbeat_acknowledged(lease, sent)
            elif self._lease == lease:
                self._lease = None

        node.call(lambda: node.registry.heartbeat([("default", "web", self.name, lease)]), on_result)


class IdempotentWriter:
    """One write that must take effect exactly once. It is retried on random nodes with the same idempotency key."""

    def __init__(self, name: str, clients: Clients) -> None:
        self.name = name
        self._clients, self._world, self._invariants = clients, clients.world, clients.invariants
        self._command = encode(Put(name, name.encode(), if_revision=0), Idempotency(name, name.encode()))
        self._repeat_after_ack = self._world.chance(0.3)
        self._attempts = 0

    def send(self) -> None:
        """Send the write to a random node, and retry if no response arrives in time."""
        node = self._clients.pick()
        self._attempts += 1
        if self._attempts > 1:
            self._invariants.exactly_once.repeats += 1
        attempt = self._attempts
        if node is not None:
            node.propose(self._command, self._on_result, within=1.0)
        self._world.after(1.5, lambda: self.send() if self._attempts == attempt and not self._acknowledged else None)

    @property
    def _acknowledged(self) -> bool:
        return self.name in self._invariants.acknowledged

    def _on_result(self, result: Any) -> None:
        if isinstance(result, Exception):
            attempt = self._attempts
            wait = self._world.between(0.01, 0.5)
            self._world.after(
                wait, lambda: self.send() if self._attempts == attempt and not self._acknowledged else None
            )
            return
        self._invariants.exactly_once.write_completed(self.name, result)
        self._invariants.acknowledge(self.name, result)
        if self._repeat_after_ack:
            self._repeat_after_ack = False
            self._world.after(self._world.between(0.1, 6.0), lambda: None if self._clients.quiet else self.send())


class Clients:
    """All clients of one simulation."""

    def __init__(self, world: World, nodes: list[SimNode], invariants: Invariants) -> None:
        self.world, self.nodes, self.invariants = world, nodes, invariants
        self.holders = [LeaseHolder(number, self) for number in range(_HOLDERS)]
        self._writes = 0
        self._leases = 0
        self.until = 0.0
        self.quiet = False
        """When set, clients send no further writes that they do not need."""

    def start(self, until: float) -> None:
        """Send requests until the time ``until``. Half of the lease holders die before then."""
        self.until = until
        self.world.after(0.1, self._write)
        self.world.after(0.15, self._write_idempotent)
        self.world.after(0.2, self._read)
        for number, holder in enumerate(self.holders):
            holder.start()
            if number % 2:
                self.world.at(self.world.between(self.world.now + 2, until), holder.die)

    def pick(self) -> SimNode | None:
        """Return a random live node. It may be paused, in which case it responds later or never."""
        alive = [node for node in self.nodes if node.running or (node.alive and self.world.chance(0.2))]
        return self.world.random.choice(alive) if alive else None

    def new_lease(self, ttl_s: float) -> int:
        """Return a new lease ID and record its TTL."""
        self._leases += 1
        self.invariants.ttl_s[self._leases] = ttl_s
        return self._leases

    def _write(self) -> None:
        if self.world.now > self.until:
            return
        self.world.after(self.world.between(0.002, 0.06), self._write)
        node = self.pick()
        if node is None:
            return
        for _ in range(self.world.random.choice((1, 1, 1, 4))):
            self._writes += 1
            name = f"w{self._writes}"
            size = self.world.random.choice((10, 10, 10, 600))
            command = encode(Put(name, bytes(size)))
            node.propose(command, partial(self.invariants.write_completed, name))

    def _write_idempotent(self) -> None:
        if self.world.now > self.until:
            return
        self.world.after(self.world.between(0.05, 0.3), self._write_idempotent)
        self._writes += 1
        IdempotentWriter(f"k{self._writes}", self).send()

    def _read(self) -> None:
        if self.world.now > self.until:
            return
        self.world.after(self.world.between(0.05, 0.3), self._read)
        node = self.pick()
        if node is not None:
            started = self.world.now

            def on_result(result: Any) -> None:
                if not isinstance(result, Exception):
                    self.invariants.read(node, started)

            node.call(node.registry.barrier, on_result)

    def check_end(self, store: Store) -> None:
        """Check at the end that idempotent writes were acknowledged and that exactly the live instances exist."""
        unknown = [
            name
            for name in self.invariants.exactly_once.effects
            if name[0] == "k" and name not in self.invariants.acknowledged
        ]
        if unknown:
            raise Violation(f"{unknown} took effect but were never acknowledged")
        present = store.instances("default", "web")
        for holder in self.holders:
            if holder.dead == (holder.name in present):
                raise Violation(
                    f"{holder.name} is {'dead but registered' if holder.dead else 'alive but not registered'}"
                )
