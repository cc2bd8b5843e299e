"""A host reports a revision as installed only if its kernel has every change of the rules up to it."""

import random
from types import SimpleNamespace

import pytest

from discovery.base.model import Change, Service, ServiceRecord
from discovery.containers.model.overlay_files import Milestone
from discovery.containers.network.daemon.milestones import Milestones


def promotion(active_host):
    record = ServiceRecord(Service("shop", "db", active_host=active_host), 1, 1, 1)
    return Change("put", "service", "shop", "db", "", record)


@pytest.mark.parametrize("seed", range(20))
def test_reported_revision_is_never_ahead_of_the_kernel(seed):
    choose = random.Random(seed).choice
    store, milestones = SimpleNamespace(history="h", revision=1), Milestones("n1")
    changes, in_transit, kernel = [1], [], Milestone()
    for _ in range(200):
        match choose(("rule", "other", "send", "install")):
            case "rule":
                store.revision += 1
                changes.append(store.revision)
                milestones.note(promotion("n2"), store.revision)
            case "other":
                store.revision += 1
            case "send" if milestones.is_due:
                in_transit.append(milestones.begin(store))
            case "install" if in_transit:
                kernel = in_transit.pop(0)
        milestones.reach(kernel)

        missing = [revision for revision in changes if revision > kernel.revision]
        if missing:
            assert milestones.installed_revision(store) < missing[0]
        else:
            assert milestones.installed_revision(store) == store.revision


@pytest.mark.parametrize(("reported", "installed"), [(None, None), (Milestone("earlier", 9), 0)])
def test_old_process_or_history_proves_nothing(reported, installed):
    milestones = Milestones("n1")

    milestones.reach(reported)

    assert milestones.installed_revision(SimpleNamespace(history="h", revision=5)) == installed


@pytest.mark.parametrize(
    ("active_host", "count"), [("n1>n2", 1), ("n1", 1), ("n2>n1", 0), ("n2", 0), ("*>n2:n1,n3", 1)]
)
def test_only_the_awaited_host_hurries_to_report(active_host, count):
    milestones, reports = Milestones("n1"), []
    milestones.on_awaited = lambda: reports.append(1)
    milestones.note(promotion(active_host), 5)

    for revision in (4, 5, 6):
        milestones.reach(Milestone("h", revision))

    assert len(reports) == count
