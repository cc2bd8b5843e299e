"""Helpers for DNS tests: a fake registry, query packets, and expected responses written as zone-file text."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

import dnslib

from discovery.base.model import Instance, InstanceRecord, KeyRecord, Port, Service, ServiceRecord
from discovery.base.naming import sites, static_records
from discovery.base.naming.static_records import StaticRecords
from discovery.base.naming.zones import AliasIndex
from discovery.base.reserved_keys import catalog_names, core_keys, sync_keys
from discovery.cluster.feed import catalog_keys
from discovery.dns.server import network_responder
from discovery.dns.server.responder import Responder
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone

ZONE = "cluster.local"


def instance(service: str, id: str, *addresses: str, ports: Mapping[str, int] | None = None, **fields: Any) -> Instance:
    """Build an instance, by default in the namespace ``default``. A port key is ``name`` or ``name/protocol``."""
    port_list = []
    for name, number in (ports or {}).items():
        text, _, protocol = name.partition("/")
        port_list.append(Port(text or None, number, protocol or "tcp"))  # type: ignore[arg-type]
    namespace = fields.pop("namespace", "default")
    return Instance(namespace, service, id, addresses, tuple(port_list), **fields)


@dataclass
class Registry:
    """A fake store, built from plain dictionaries without incremental indexes."""

    specs: dict[tuple[str, str, str], Instance] = field(default_factory=dict)
    settings: dict[tuple[str, str], Service] = field(default_factory=dict)
    serial: int = 1
    nodes: dict[str, str | dict[str, Any]] = field(default_factory=dict)  # Consul nodes: address or record by name
    consul_zone: bool = False  # the cluster setting
    queries: dict[str, dict[str, Any]] = field(default_factory=dict)  # Consul prepared queries: definition by name
    stale_sites: set[str] = field(default_factory=set)
    other_keys: set[str] = field(default_factory=set)

    def put(self, *specs: Instance | Service) -> Registry:
        """Add instances and service settings."""
        for spec in specs:
            if isinstance(spec, Instance):
                self.specs[spec.namespace, spec.service, spec.id] = spec
            else:
                self.settings[spec.namespace, spec.name] = spec
        return self

    def zone(
        self, settings: DnsSettings | None = None, zone: str = ZONE, static: StaticRecords = static_records.NONE
    ) -> Zone:
        """Build a new worker zone from the current contents."""
        result = Zone(Origin(zone, settings or DnsSettings(), static=static))
        result.serial = self.serial
        for service in self.settings.values():
            result.put_service(service)
        for spec in self.specs.values():
            result.put_instance(spec)
        for key, record in [item for prefix in catalog_keys.DNS_LOCATIONS for item in self.keys(prefix)]:
            derived = catalog_keys.dns_instance(key, record.value)
            if derived is not None:
                result.put_instance(derived)
        return result

    # The resolver's Source protocol

    @property
    def aliases(self) -> AliasIndex:
        """The aliases of all services."""
        index = AliasIndex()
        for key, service in self.settings.items():
            for alias in service.aliases:
                index.add(alias, key)
        return index

    def all_sites(self) -> Sequence[str]:
        """Return the sites that have a mirror of any namespace."""
        return sorted({sites.split(key[0])[1] for key in self.specs} - {""})

    def sites(self, namespace: str) -> Sequence[str]:
        """Return the sites that have a mirror of a local namespace."""
        return [site for site in self.all_sites() if self.services(sites.mirror_namespace(namespace, site))]

    def service_sites(self, namespace: str, service: str) -> Sequence[str]:
        """Return the sites that have mirrored instances of a service."""
        return [site for site in self.all_sites() if self.instances(sites.mirror_namespace(namespace, site), service)]

    def instances(self, namespace: str, service: str) -> Mapping[str, InstanceRecord]:
        """Return the service's instances by ID."""
        return {
            r.spec.id: r for r in self.all_instances() if (r.spec.namespace, r.spec.service) == (namespace, service)
        }

    def service(self, namespace: str, service: str) -> ServiceRecord | None:
        """Return the service's settings."""
        spec = self.settings.get((namespace, service))
        return None if spec is None else service_record(spec)

    def services(self, namespace: str) -> Sequence[str]:
        """Return the names of the namespace's services."""
        return sorted({key[1] for key in (*self.specs, *self.settings) if key[0] == namespace})

    def keys(self, prefix: str) -> Sequence[tuple[str, KeyRecord]]:
        """Return the keys of the Consul nodes, the prepared queries, the cluster settings and the syncs."""
        values: dict[str, dict[str, Any]] = {
            **{
                f"{core_keys.NODES}{name}": {"name": name, **({"address": node} if isinstance(node, str) else node)}
                for name, node in self.nodes.items()
            },
            **{sync_keys.stale_key(sync_keys.site_sync(site)): {"since": 1} for site in sorted(self.stale_sites)},
            **{key: {} for key in sorted(self.other_keys)},
            core_keys.SETTINGS: {"consul_zone": self.consul_zone},
            **{
                f"{catalog_names.QUERIES}{name}": {"name": name, **definition}
                for name, definition in self.queries.items()
            },
        }
        matches = [(key, value) for key, value in values.items() if key.startswith(prefix)]
        return [(key, KeyRecord(json.dumps(value).encode(), 0, 1, 1, 1)) for key, value in matches]

    def key(self, key: str) -> KeyRecord | None:
        """Return the record of one of :meth:`keys`."""
        return dict(self.keys(key)).get(key)

    def instances_at(self, address: str) -> list[InstanceRecord]:
        """Return the instances that have an address."""
        return [record for record in self.all_instances() if address in record.spec.addresses]

    def instance(self, namespace: str, service: str, id: str) -> InstanceRecord | None:
        """Return the record of one instance."""
        return self.instances(namespace, service).get(id)

    def names_with_meta(self, pair: tuple[str, str]) -> set[tuple[str, str, str]]:
        """Return the instances with a metadata pair."""
        return {key for key, spec in self.specs.items() if pair in spec.meta}

    def all_instances(self) -> Iterator[InstanceRecord]:
        """Iterate over all instances."""
        return map(instance_record, self.specs.values())

    def all_services(self) -> Iterator[ServiceRecord]:
        """Iterate over the settings of all services that have any."""
        return map(service_record, self.settings.values())


def instance_record(spec: Instance) -> InstanceRecord:
    """Wrap an instance in a record with arbitrary revisions."""
    return InstanceRecord(spec, 0, 1, 1, 1)


def service_record(spec: Service) -> ServiceRecord:
    """Wrap service settings in a record with arbitrary revisions."""
    return ServiceRecord(spec, 1, 1, 1)


@lru_cache(4096)
def query_packet(name: str, rtype: str = "A", *, edns: int | None = None, rd: bool = False, ident: int = 4711) -> bytes:
    """Return an encoded query. If ``edns`` is set, it has an OPT record with that UDP size."""
    packet = dnslib.DNSRecord.question(name, rtype)
    packet.header.id = ident
    packet.header.rd = rd
    if edns is not None:
        packet.add_ar(dnslib.EDNS0(udp_len=edns))
    return bytes(packet.pack())


class Case(NamedTuple):
    """A question and its expected response. Each section is zone-file text, one record per line in any order."""

    question: str
    answer: str = ""
    rcode: str = "NOERROR"
    extra: str = ""
    authority: str = ""
    authoritative: bool = True


def check(responder: Responder, case: Case) -> None:
    """Send the case's query and assert that the response matches."""
    name, rtype = case.question.split()
    reply = responder.handle_message(query_packet(name, rtype))
    assert reply is not None, "no response"
    message = dnslib.DNSRecord.parse(reply)
    actual = {
        "rcode": dnslib.RCODE.get(message.header.rcode),
        "aa": bool(message.header.aa),
        "answer": lines(message.rr),
        "authority": lines(message.auth),
        "extra": lines(message.ar),
    }
    expected = {
        "rcode": case.rcode,
        "aa": case.authoritative,
        "answer": rows(case.answer),
        "authority": rows(case.authority),
        "extra": rows(case.extra),
    }
    assert actual == expected, f"{case.question}\n  actual   {actual}\n  expected {expected}"


@lru_cache(4096)  # parsing takes far longer than answering
def content(reply: bytes | None) -> tuple[int, list[str], list[str], list[str]]:
    """Return the RCODE and the sorted records of each section, to compare responses regardless of rotation.

    Equal replies share one result, so do not modify it.
    """
    assert reply is not None
    message = dnslib.DNSRecord.parse(reply)
    return (
        message.header.rcode,
        sorted(map(str, message.rr)),
        sorted(map(str, message.auth)),
        sorted(map(str, message.ar)),
    )


def lines(records: Iterable[Any]) -> list[str]:
    """Return records as sorted lines of zone-file text, with one space between fields."""
    return sorted(_line(record) for record in records)


def _line(record: Any) -> str:
    data = " ".join(str(record.rdata).replace("(", " ").replace(")", " ").split())
    return f"{record.rname} {record.ttl} {dnslib.CLASS.get(record.rclass)} {dnslib.QTYPE.get(record.rtype)} {data}"


def rows(text: str) -> list[str]:
    """Normalize zone-file text to the form that :func:`lines` returns."""
    return sorted(" ".join(line.split()) for line in text.strip().splitlines() if line.strip())


def responder(registry: Registry, settings: DnsSettings | None = None, zone: str = ZONE) -> Responder:
    """Return a responder that serves the contents of ``registry``."""
    server = network_responder.NetworkResponder(settings or DnsSettings(), "0.1.0")
    server.install(registry.zone(settings, zone))
    return server
