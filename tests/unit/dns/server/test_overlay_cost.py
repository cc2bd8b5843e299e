"""Call budgets of DNS answers with the overlay and a suspect host."""

import pytest
from msgspec.structs import replace

from discovery.base.traffic.hosts import HostNetwork, NetworkedHost
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.zone.settings import DnsSettings
from harness.bench.call_counts import counting
from harness.bench.dns_overlay import IN_CONTAINER, ON_HOST, OWN_HOST, container
from harness.bench.dns_sample import INSTANCES, SUFFIX
from harness.fakes.dns_buffers import Buffers
from harness.fakes.dns_case import Registry, query_packet

HEALTHY, WITH_SUSPECT = 2, 3
CALLS_PER_BATCH = 3


class Worker:
    def __init__(self):
        specs = [container(service, number) for service in range(4) for number in range(INSTANCES)]
        self.zone = Registry().put(OWN_HOST, *specs).zone()
        self.responder = NetworkResponder(DnsSettings())
        self.responder.install(self.zone)
        self.calls("svc0")  # fills the caches that all services share
        self.calls("svc1")

    def calls(self, label):
        """Return the number of calls for a batch of queries from a container and from its host."""
        clients = [IN_CONTAINER, ON_HOST] * 8
        buffers = Buffers([query_packet(f"{label}.{SUFFIX}")] * len(clients), clients)
        with counting() as calls:
            assert self.responder.serve_buffers(buffers, len(clients)) == 0
        return calls.total()


@pytest.mark.parametrize("prefix", ["svc", "SvC"])
@pytest.mark.parametrize("service", [HEALTHY, WITH_SUSPECT])
def test_cached_answer_needs_no_call(service, prefix):
    worker = Worker()
    worker.calls(f"svc{service}")
    assert worker.calls(f"{prefix}{service}") <= CALLS_PER_BATCH


@pytest.mark.parametrize(("service", "budget"), [(HEALTHY, 137), (WITH_SUSPECT, 353)])
def test_first_answer_stays_within_its_budget(service, budget):
    assert Worker().calls(f"svc{service}") <= budget


def test_marks_and_new_hosts_keep_the_answers_of_other_services():
    worker = Worker()
    worker.calls(f"svc{HEALTHY}")

    worker.zone.put_instance(replace(container(0, 0), marks=("host",)))
    worker.zone.put_instance(replace(container(1, 0), marks=()))
    worker.zone.hosts.put("n9", NetworkedHost("n9", "192.0.2.9", HostNetwork(has_overlay=True)))

    assert worker.calls("svc0") > CALLS_PER_BATCH
    assert worker.calls(f"svc{HEALTHY}") <= CALLS_PER_BATCH
