"""Which clients get the zones and may use forwarding by default."""

from discovery.base.traffic.hosts import HostNetwork, Hosts, NetworkedHost
from discovery.dns.server.site_clients import SiteClients
from discovery.dns.zone.settings import FORWARD_CLIENTS


def added(clients):
    return set(clients.ranges) - set(FORWARD_CLIENTS)


def test_own_public_address_counts_before_any_host_is_known():
    clients = SiteClients(["127.0.0.1", "0.0.0.0", "198.51.100.1"])
    assert clients.update(None, is_in_shared_range=True)
    assert added(clients) == {"198.51.100.1", "100.64.0.0/10"}


def test_public_addresses_of_a_host_count_while_it_is_a_member():
    network = HostNetwork(addresses=("2001:db8::2", "10.0.0.2"), bridges=("192.0.2.0/24",))
    hosts = Hosts([NetworkedHost("n2", "198.51.100.2", network), NetworkedHost("n3", "n3.example.com")])
    hosts.set_own(NetworkedHost("n1", "10.0.0.1", HostNetwork(bridges=("203.0.113.0/24",))))
    clients = SiteClients([])

    assert clients.update(hosts, is_in_shared_range=False)
    assert added(clients) == {"198.51.100.2", "2001:db8::2", "203.0.113.0/24"}
    assert not clients.update(hosts, is_in_shared_range=False)

    hosts.put("n2", None)
    assert clients.update(hosts, is_in_shared_range=False)
    assert added(clients) == {"203.0.113.0/24"}


def test_word_default_keeps_the_sites_clients_beside_listed_ones():
    clients = SiteClients(["198.51.100.1"])
    clients.update(None, is_in_shared_range=False)
    assert clients.expand(["192.0.2.0/24"]) == ["192.0.2.0/24"]
    with_default = set(clients.expand(["default", "192.0.2.0/24"], for_zones=True))
    assert with_default == {*FORWARD_CLIENTS, "100.64.0.0/10", "198.51.100.1", "192.0.2.0/24"}
    assert set(clients.expand(["default", "192.0.2.0/24"])) == with_default - {"100.64.0.0/10"}
