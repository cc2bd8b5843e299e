"""The copy of Consul's catalog, when the catalog changes between the requests of one round."""

import random

from discovery.integrations.syncs.consul.catalog import CatalogCopy, Version
from discovery.integrations.syncs.consul.convert import CopiedServices
from discovery.integrations.syncs.consul.objects import HealthEntry, Node, Service, Summary

NAMES = ("web", "db", "excluded")


class Catalog:
    """One node of Consul. As there, a service keeps its index when an instance moves away."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.services: dict[str, Service] = {}
        self.indexes = dict.fromkeys(NAMES, 0)
        self.index = 0
        self.is_busy = True

    def read(self, *names: str) -> list[HealthEntry]:
        """Return the instances of some services, after some changes."""
        while self.is_busy and self.random.random() < 0.4:
            self.index += 1
            id, name = self.random.choice("xy"), self.random.choice(NAMES)
            if id in self.services and self.random.random() < 0.2:
                name = self.services.pop(id).service
            else:
                self.services[id] = Service(id, name, port=self.random.choice((80, 81)))
            self.indexes[name] = self.index
        return [HealthEntry(Node("a"), service) for service in self.services.values() if service.service in names]


def run_round(catalog: Catalog, copy: CatalogCopy, sink: dict[str, HealthEntry]) -> None:
    names = [entry.service.service for entry in catalog.read(*NAMES)]
    summaries = [Summary(name, ("a",) * names.count(name), 0, 0, 0) for name in NAMES if name in names]
    index, versions = catalog.index, {}
    for name, found in copy.selected(summaries).items():
        catalog.read()
        versions[name] = Version(found, catalog.indexes[name])
    changed = copy.update({name: catalog.read(name) for name in copy.outdated(versions)}, versions, index)
    sink.update({entry.path: entry for entry in changed})
    for path in copy.missing:
        del sink[path]
    copy.missing = {}


def test_copy_is_right_one_round_after_the_last_change() -> None:
    for seed in range(3000):
        catalog, copy, sink = (
            Catalog(seed),
            CatalogCopy(CopiedServices(excluded=("excluded",))),
            dict[str, HealthEntry](),
        )
        for _ in range(4):
            run_round(catalog, copy, sink)
        catalog.is_busy = False
        run_round(catalog, copy, sink)
        assert sink == {entry.path: entry for entry in catalog.read("web", "db")}, seed
