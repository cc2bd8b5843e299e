"""A naive reference model of the store, and helpers that compare the two.

It uses plain dictionaries, finds a lease's attachments by scanning everything, and undoes a failed command by restoring
a copy. It is slow, but too simple to share the store's bugs.
"""

import copy

import msgspec
from msgspec.structs import replace

from discovery.base import command as c
from discovery.base import feature_levels
from discovery.base.model import Declared
from discovery.base.traffic.holds import Absence, Intent
from discovery.cluster.store import Totals

DRAINS = {"drain", "host_drain"}
HELD_STATUS = dict.fromkeys(DRAINS, "draining") | dict.fromkeys(("maintenance", "host_maintenance"), "maintenance")


class Refused(Exception):
    pass


class Naive:
    """The store at feature level 13."""

    def __init__(self):
        self.instances, self.services, self.keys, self.leases, self.last = {}, {}, {}, {}, {}
        self.revision = self.serial = 0
        self.drains = {}  # instance -> (the operator's status, the holder's)

    def apply(self, command):
        """Return (code, None, None, None) for a failure, or ("", changed, created, deleted)."""
        before = copy.deepcopy(self.__dict__)
        self.touched, self.detached, self.created, self.deleted = set(), set(), False, 0
        try:
            getattr(self, type(command).__name__.lower())(command)
        except Refused as refusal:
            self.__dict__.update(before)
            return str(refusal), None, None, None
        for lease in self.detached & set(self.leases):
            if self.leases[lease]["implicit"] and not any(self.attached(lease)):
                del self.leases[lease]
        if self.touched:
            self.revision += 1
            self.serial += any(len(topic) > 1 for topic in self.touched)
            for topic in self.touched:
                self.last.update(dict.fromkeys([topic[:length] for length in range(1, len(topic) + 1)], self.revision))
        return "", bool(self.touched), self.created, self.deleted

    def attached(self, lease):
        instances = sorted(key for key, (_, held, *_) in self.instances.items() if held == lease)
        return tuple(instances), tuple(sorted(key for key, (_, held, *_) in self.keys.items() if held == lease))

    def store_row(self, table, key, value, lease, topic):
        old = table.get(key)
        now = self.revision + 1
        table[key] = (value, lease, old[2] if old else now, now, old[4] + 1 if old else 1)
        if old and old[1] != lease:
            self.detached.add(old[1])
        self.touched.add(topic)

    def drop_row(self, table, key, topic):
        self.detached.add(table.pop(key)[1])
        self.touched.add(topic)

    @staticmethod
    def check(condition, table, key):
        if condition is not None and condition != (table[key][3] if key in table else 0):
            raise Refused("precondition_failed")

    def grant_lease(self, lease, ttl, implicit):
        old = self.leases.get(lease)
        version = old["version"] + 1 if old else 1
        self.leases[lease] = {
            "ttl": ttl,
            "version": version,
            "remaining": None,
            "implicit": old["implicit"] if old else implicit,
        }

    def register(self, command):
        spec = command.instance
        key = (spec.namespace, spec.service, spec.id)
        if "10.0.0.256" in spec.addresses or (spec.networks and len(spec.networks) != len(spec.addresses)):
            raise Refused("invalid_input")
        if (spec.networks and not any(spec.networks)) or (command.join and command.ttl_ms is not None):
            raise Refused("invalid_input")
        self.check(command.if_revision, self.instances, key)
        settings_ = self.services.get(key[:2])
        if settings_ and settings_[0].type == "external":
            raise Refused("conflict")
        old = self.instances.get(key)
        ttl = command.ttl_ms
        if not command.ttl_given:
            ttl = (settings_ and settings_[0].default_ttl_ms) or 15_000
        if command.join:
            if command.join not in self.leases:
                raise Refused("not_found")
            lease, ttl = command.join, self.leases[command.join]["ttl"]
        elif ttl is None:
            lease = 0
        elif old and old[1] and old[1] == command.holder and self.leases[old[1]]["implicit"]:
            lease = old[1]
        elif command.new_lease in self.leases:
            raise Refused("conflict")
        else:
            lease = command.new_lease
        spec = self.registered(command, key, old, lease)
        same = old and old[0] == spec and old[1] == lease and (not lease or self.leases[lease]["ttl"] == ttl)
        if lease:
            self.grant_lease(lease, ttl, True)
        if not same:
            self.created = old is None
            self.store_row(self.instances, key, spec, lease, key)

    def registered(self, command, key, old, lease):
        """Return the instance that an accepted registration stores."""
        spec = command.instance
        if old and not command.status_given:
            spec = replace(spec, status=old[0].status)
        drain = self.drains.pop(key, None)
        if drain and lease and (command.holder or (old and not command.status_given)):
            silent = command.holder and not command.status_given
            self.drains[key] = drain if silent else (drain[0], command.instance.status)
            spec = replace(spec, status=drain[0])
        return spec

    def check_holder(self, command):
        key = (command.namespace, command.service, command.id)
        if key in self.instances and command.holder not in (0, self.instances[key][1]):
            raise Refused("holder_conflict")
        return key

    def deregister(self, command):
        key = (command.namespace, command.service, command.id)
        self.check(command.if_revision, self.instances, key)
        self.drains.pop(key, None)
        if self.check_holder(command) in self.instances:
            self.drop_row(self.instances, key, key)
            self.deleted = 1

    def setstatus(self, command):
        key = (command.namespace, command.service, command.id)
        if key not in self.instances:
            raise Refused("not_found")
        self.check_holder(command)
        spec, lease, *_ = self.instances[key]
        status = command.status
        drained, reported = self.drains.pop(key, (None, "not_ready" if spec.status == "not_ready" else "ready"))
        if command.holder and drained:
            self.drains[key], status = (drained, status), drained
        elif lease and not command.holder and status in ("draining", "maintenance"):
            self.drains[key] = (status, reported)
        elif drained and status == "ready":
            status = reported
        if spec.status != status:
            self.store_row(self.instances, key, replace(spec, status=status), lease, key)

    def sethold(self, command):
        raise Refused("invalid_input")

    sethostmaintenance = expectreturn = sethold

    def setservice(self, command):
        spec = command.service
        key = (spec.namespace, spec.name)
        self.check(command.if_revision, self.services, key)
        if spec.type == "external" and any(other[:2] == key for other in self.instances):
            raise Refused("conflict")
        if any(other != key and set(row[0].aliases) & set(spec.aliases) for other, row in self.services.items()):
            raise Refused("conflict")
        current = self.services[key][0].aliases if key in self.services else ()
        if any(alias in spec.aliases and alias not in current for alias in command.retained):
            raise Refused("conflict")
        self.created = key not in self.services
        if self.created or self.services[key][0] != spec:
            self.store_row(self.services, key, spec, 0, key)

    def deleteservice(self, command):
        key = (command.namespace, command.service)
        if any(other[:2] == key for other in self.instances):
            raise Refused("conflict")
        if key in self.services:
            self.drop_row(self.services, key, key)
            self.deleted = 1

    def grant(self, command):
        if command.id in self.leases:
            raise Refused("conflict")
        self.grant_lease(command.id, command.ttl_ms, False)
        self.created = True

    def drop_lease(self, lease):
        instances, keys = self.attached(lease)
        for key in instances:
            self.drop_row(self.instances, key, key)
        for key in keys:
            self.drop_row(self.keys, key, (key,))
        del self.leases[lease]
        self.deleted += 1

    def revoke(self, command):
        if command.id in self.leases:
            self.drop_lease(command.id)

    def evict(self, command):
        for lease, version, _ in command.leases:
            if command.term == 1 and lease in self.leases and self.leases[lease]["version"] == version:
                self.drop_lease(lease)

    def checkpoint(self, command):
        for lease, version, remaining in command.leases:
            held = self.leases.get(lease)
            if command.term == 1 and held and held["version"] == version and held["ttl"] >= 60_000 and remaining >= 0:
                held["remaining"] = remaining

    def put(self, command):
        self.check(command.if_revision, self.keys, command.key)
        if command.lease and command.lease not in self.leases:
            raise Refused("not_found")
        self.created = command.key not in self.keys
        self.store_row(self.keys, command.key, command.value, command.lease, (command.key,))

    def covers(self, prefix, key):
        return key.startswith(prefix)

    def matching(self, op):
        keys = sorted(key for key in self.keys if (self.covers(op.key, key) if op.prefix else key == op.key))
        return keys[: getattr(op, "limit", 0) or None]

    def delete(self, command):
        self.check(command.if_revision, self.keys, command.key)
        for key in self.matching(command):
            self.drop_row(self.keys, key, (key,))
            self.deleted += 1

    def txn(self, command):
        for branch in (command.then, command.orelse):
            puts = [op.key for op in branch if isinstance(op, c.Put)]
            deletes = [op for op in branch if isinstance(op, c.Delete)]
            hits = [key for key in puts for op in deletes if key == op.key or (op.prefix and key.startswith(op.key))]
            if len(set(puts)) < len(puts) or hits:
                raise Refused("invalid_input")
        for op in command.then if all(map(self.holds, command.compare)) else command.orelse:
            if not isinstance(op, c.Get):
                getattr(self, type(op).__name__.lower())(op)
        self.created, self.deleted = False, 0

    def holds(self, compare):
        value, lease, create, mod, version = self.keys.get(compare.key, (None, 0, 0, 0, 0))
        if compare.target == "value" and value is None:
            return False
        numbers = {"revision": mod, "create_revision": create, "version": version, "lease": lease, "value": value}
        left, right = numbers[compare.target], compare.value
        return {"==": left == right, "!=": left != right, "<": left < right, ">": left > right}[compare.op]


class NaiveWithHolds(Naive):
    """The store at the current level. Its clock stands still, and it serves all instances anew after a change."""

    def __init__(self, time_ms):
        super().__init__()
        self.time_ms = time_ms

    def covers(self, prefix, key):
        is_spared = key.startswith("consul/hold/") and not prefix.startswith("consul/hold/")
        return key.startswith(prefix) and not is_spared

    def intent(self, key):
        stored = self.keys.get(hold_key(key))
        return msgspec.json.decode(stored[0], type=Intent) if stored else Intent(since_ms=self.time_ms)

    def held(self, key):
        return set(self.intent(key).holds)

    def set_held(self, key, kinds, **fields):
        name = hold_key(key)
        stored = self.keys.get(name)
        if "maintenance" not in kinds:
            fields["has_status_maintenance"] = False
        value = msgspec.json.encode(replace(self.intent(key), holds=tuple(sorted(kinds)), **fields))
        if stored and not kinds:
            self.drop_row(self.keys, name, (name,))
        elif kinds and (not stored or stored[0] != value):
            self.store_row(self.keys, name, value, 0, (name,))

    def served(self, key, spec):
        kinds = self.held(key)
        hosts = [name.split("/")[2] for name in self.keys if name.rpartition("/")[0] == "consul/hold"]
        if any(is_on(spec, host, self.intent((host,)).address) for host in hosts):
            kinds.add("host_maintenance")
        if not kinds:
            return spec
        statuses = {spec.status, *map(HELD_STATUS.get, kinds)}
        status = next(each for each in ("maintenance", "draining", spec.status) if each in statuses)
        weight = self.intent(key).weight if "weight" in kinds else spec.weight
        declared = Declared(spec.status, spec.weight, tuple(sorted(kinds)))
        return replace(spec, status=status, weight=weight, declared=declared)

    def serve_all(self, changed):
        """Store every instance as it is served now. ``changed`` has those whose own state is new."""
        for key, (stored, lease, *_) in list(self.instances.items()):
            spec = self.served(key, changed.get(key, own(stored)))
            if spec != stored:
                self.store_row(self.instances, key, spec, lease, key)

    def drop_row(self, table, key, topic):
        if table is self.instances:
            spec = table[key][0]
            absence = Absence(self.time_ms, self.time_ms, "", spec.host, spec.addresses)
            self.set_held(key, self.held(key), absence=absence)
        super().drop_row(table, key, topic)

    def delete(self, command):
        super().delete(command)
        self.serve_all({})

    def registered(self, command, key, old, lease):
        spec = own(command.instance)
        keeps_status = old and not command.status_given
        if keeps_status and own(old[0]).status != spec.status:
            is_reported = old[0].status_is_reported and old[1] in (command.holder, command.join)
            spec = replace(spec, status=own(old[0]).status, status_is_reported=is_reported)
        kinds = self.held(key)
        absence = self.intent(key).absence
        is_permanent = old and not (old[1] or lease)
        if not (command.holder or keeps_status or is_permanent or (absence and absence.is_expected)):
            kinds -= DRAINS
        self.set_held(key, kinds, absence=None)
        return self.served(key, spec)

    def deregister(self, command):
        key = (command.namespace, command.service, command.id)
        may_repeat_withdrawal = command.holder and key not in self.instances
        super().deregister(command)
        if self.held(key) and not may_repeat_withdrawal:
            self.set_held(key, self.held(key) - DRAINS)

    def setstatus(self, command):
        key = self.check_holder(command)
        if key not in self.instances:
            raise Refused("not_found")
        spec = own(self.instances[key][0])
        kind = {"draining": "drain", "maintenance": "maintenance"}.get(command.status)
        if command.holder:
            spec = replace(spec, status=command.status, status_is_reported=command.status != "ready")
        elif kind:
            fields = {"has_status_maintenance": True} if kind == "maintenance" and kind not in self.held(key) else {}
            self.set_held(key, self.held(key) | {kind}, **fields)
        else:
            stays_unready = self.held(key) - {"weight"} and spec.status == "not_ready"
            if not (stays_unready or spec.status_is_reported):
                spec = replace(spec, status=command.status)
            ended = {"drain"} if self.intent(key).has_named_maintenance else {"drain", "maintenance"}
            self.set_held(key, self.held(key) - ended)
        self.serve_all({key: spec})

    def sethold(self, command):
        key = (command.namespace, command.service, command.id)
        self.check(command.if_revision, self.instances, key)
        if command.action == "end":
            self.set_held(key, self.held(key) - {command.kind})
            self.release({key} & set(self.instances), command.kind, command.is_unready)
            return
        fields = {"weight": command.weight} if command.kind == "weight" else {}
        if command.kind == "maintenance":
            fields["has_status_maintenance"] = False
        if key not in self.instances:
            if command.action == "start":
                raise Refused("not_found")
            absence = self.intent(key).absence or Absence(self.time_ms, self.time_ms)
            fields["absence"] = replace(absence, is_expected=True)
        self.set_held(key, self.held(key) | {command.kind}, **fields)
        self.serve_all({})

    def expectreturn(self, command):
        key = (command.namespace, command.service, command.id)
        if absence := self.intent(key).absence:
            self.set_held(key, self.held(key), absence=replace(absence, is_expected=True))

    def sethostmaintenance(self, command):
        key = (command.host,)
        address = self.intent(key).address if self.held(key) else command.address
        if command.is_on:
            self.set_held(key, {"host_maintenance"}, address=command.address or address)
            self.serve_all({})
        else:
            self.set_held(key, set())
            covered = [names for names, row in self.instances.items() if is_on(row[0], command.host, address)]
            self.release(covered, "host_maintenance", command.is_unready)

    def release(self, keys, kind, is_unready):
        changed = {}
        for key in keys if kind in HELD_STATUS else ():
            stored = self.instances[key][0]
            status = own(stored).status
            if status == HELD_STATUS[kind] and not kind.startswith("host_") and not stored.status_is_reported:
                status = "ready"
            was_held = stored.status == HELD_STATUS[kind] or (stored.declared and kind in stored.declared.holds)
            if status == "ready" and was_held and is_unready:
                status = "not_ready"
            changed[key] = replace(own(stored), status=status)
        self.serve_all(changed)


def is_on(spec, host, address):
    return spec.host == host if spec.host else address in spec.addresses


def hold_key(key):
    return "consul/hold/" + "/".join(key)


def own(spec):
    if spec.declared is None:
        return spec
    return replace(spec, status=spec.declared.status, weight=spec.declared.weight, declared=None)


def model_of(log):
    """Return an empty model for the feature level of a log."""
    return NaiveWithHolds(log.time_ms) if log.level >= feature_levels.HOLDS else Naive()


def summary(result):
    if isinstance(result, c.Failure):
        return result.code, None, None, None
    if isinstance(result, c.TxnDone):
        return "", result.changed, False, 0
    return "", result.changed, result.created, result.deleted


def row(value, record):
    return (value, getattr(record, "lease", 0), record.create_revision, record.mod_revision, record.version)


def assert_equal_state(store, naive):
    assert (store.revision, store.serial) == (naive.revision, naive.serial)
    instances = list(store.all_instances())
    assert naive.instances == {
        (record.spec.namespace, record.spec.service, record.spec.id): row(record.spec, record) for record in instances
    }
    assert len(instances) == len(naive.instances)
    assert naive.services == {
        (record.spec.namespace, record.spec.name): row(record.spec, record) for record in store.all_services()
    }
    owners = {alias: key for key, (spec, *_) in naive.services.items() for alias in spec.aliases}
    assert (len(store.aliases), {alias: store.aliases.owner(alias) for alias in owners}) == (len(owners), owners)
    assert {key: row(record.value, record) for key, record in store.keys("")} == naive.keys
    leases = {lease.id: store.lease(lease.id) for lease in store.leases()}
    assert {
        number: (lease.ttl_ms, lease.version, lease.remaining_ms, (lease.instances, lease.keys))
        for number, lease in leases.items()
    } == {
        number: (lease["ttl"], lease["version"], lease["remaining"], naive.attached(number))
        for number, lease in naive.leases.items()
    }
    for number, lease in leases.items():
        assert store.brief_lease(number) == replace(lease, instances=(), keys=())
    services = {key[:2] for key in naive.instances} | set(naive.services)
    held = sum(len(key) + len(row[0]) for key, row in naive.keys.items())
    assert store.totals() == Totals(len(instances), len(services), len(naive.keys), held, len(leases))
    assert_equal_listings(store, naive)


def assert_equal_listings(store, naive):
    services = {key[:2] for key in naive.instances} | set(naive.services)
    assert store.namespaces() == sorted({key[0] for key in services})
    for namespace in ("default", "prod"):
        assert store.services(namespace) == sorted(key[1] for key in services if key[0] == namespace)
        assert store.index_of_namespace(namespace) == naive.last.get((namespace,), 0)
        for service in ("web", "db"):
            instances = {key[2]: row[0] for key, row in naive.instances.items() if key[:2] == (namespace, service)}
            ready = sum(spec.status == "ready" for spec in instances.values())
            assert store.instance_ids(namespace, service) == sorted(instances)
            assert store.counts(namespace, service) == (len(instances), ready)
            assert store.index_of_service(namespace, service) == naive.last.get((namespace, service), 0)
            for name in ("a", "b", "c"):
                index = store.index_of_instance(namespace, service, name)
                assert index == naive.last.get((namespace, service, name), 0)
    for prefix in ("", "k", "k/"):
        touched = [topic[0] for topic in naive.last if len(topic) == 1 and topic[0] not in ("default", "prod")]
        assert store.index_of_prefix(prefix) == max(
            (naive.last[(key,)] for key in touched if key.startswith(prefix)), default=0
        )


def replayed(change_sets):
    """Return the state that results from replaying the change sets."""
    state = {}
    for change_set in change_sets:
        for change in change_set.changes:
            topic = (change.resource, change.namespace, change.service, change.name)
            if change.kind == "put":
                assert change.record.mod_revision == change_set.revision
                state[topic] = change.record
            else:
                del state[topic]
    return state


def contents(store):
    records = {("key", "", "", key): record for key, record in store.keys("")}
    for record in store.all_instances():
        records[("instance", record.spec.namespace, record.spec.service, record.spec.id)] = record
    for record in store.all_services():
        records[("service", record.spec.namespace, record.spec.name, "")] = record
    return records


def indexes(store):
    """Return the index of every topic that the tests touch."""
    by_topic = {"catalog": store.index_of_catalog()}
    for namespace in ("default", "prod"):
        by_topic[namespace] = store.index_of_namespace(namespace)
        for service in ("web", "db"):
            by_topic[namespace, service] = store.index_of_service(namespace, service)
            for name in "abcd":
                by_topic[namespace, service, name] = store.index_of_instance(namespace, service, name)
    for key in ("k", "k/", "l/", "k/1", "k1", "k/2", "l", ""):
        by_topic["key", key] = store.index_of_key(key)
        by_topic["prefix", key] = store.index_of_prefix(key)
    return by_topic
