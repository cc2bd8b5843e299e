"""The decisions of ``discovery setup-resolver``. tests/drills/test_debian_resolver.py runs it on hosts."""

from dataclasses import replace

import pytest
from click.testing import CliRunner

from discovery.cli.setup.commands import setup_resolver
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.resolver import bus, decision, network_manager, networkd
from discovery.cli.setup.resolver.decision import Connection, Link, NetworkFile, Resolver, Setting
from harness.dev.tree import ROOT

WANTED = Setting.of_zone(["127.0.0.1:8600"], "cluster.local")
ETH0 = Link("eth0", ("corp.example",), source=NetworkFile("eth0.network"))
CLAIMED = Link("eth0", ("~.",), source=NetworkFile("eth0.network", has_drop_in=True))
SPLIT_VPN = Link("vpn0", ("~corp.example",), is_default_route=False)
FULL_VPN = Link("vpn0", ("~.",))
BRIDGE = Link("docker0", has_servers=False)
DONE = Resolver(WANTED, global_servers=WANTED.servers, global_domains=WANTED.domains, links=(CLAIMED,))


def test_only_links_that_get_outside_names_claim_them():
    wifi = Link("wlan0", source=Connection("1"))
    resolver = Resolver(links=(ETH0, wifi, SPLIT_VPN, BRIDGE))
    decision.check(resolver)
    assert decision.links_to_claim(resolver) == [ETH0, wifi]


def test_vpn_that_gets_all_names_keeps_them_alone():
    resolver = Resolver(links=(ETH0, FULL_VPN))
    decision.check(resolver)
    assert decision.links_to_claim(resolver) == []
    assert decision.links_at_risk(resolver) == [FULL_VPN]


def test_second_run_claims_a_new_link():
    eth1 = replace(ETH0, name="eth1")
    assert decision.links_to_claim(replace(DONE, links=(CLAIMED, eth1))) == [eth1]


def test_generated_profile_may_lose_the_added_domain():
    link = Link("eth0", ("~.",), source=Connection("1", claims_all=True, is_generated=True))
    assert decision.links_at_risk(Resolver(Setting(connections=("1",)), links=(link,))) == [link]
    assert decision.links_at_risk(Resolver(links=(link,))) == []


@pytest.mark.parametrize(
    ("difference", "reason"),
    [
        ({"is_running": False}, "is not running"),
        ({"is_used": False}, "/etc/resolv.conf"),
        ({"global_servers": ("192.0.2.53",)}, "other global name servers.*192.0.2.53"),
        ({"global_domains": ("~.",)}, "global domain"),
        ({"links": (SPLIT_VPN, BRIDGE)}, "no link has a name server"),
        ({"links": (ETH0, Link("ppp0"))}, "configures ppp0"),
    ],
)
def test_unsuitable_host_is_refused(difference, reason):
    with pytest.raises(SetupError, match=reason) as raised:
        decision.check(replace(Resolver(links=(ETH0,)), **difference))
    assert raised.value.hint.startswith("nothing has changed")


def test_host_that_has_the_setting_needs_nothing():
    decision.check(DONE)
    assert decision.is_complete(DONE, WANTED)
    assert not decision.sends_outside_names(DONE)
    assert decision.links_at_risk(DONE) == []


@pytest.mark.parametrize(
    "difference", [{"setting": Setting()}, {"global_servers": ()}, {"global_domains": ()}, {"links": (ETH0,)}]
)
def test_interrupted_setup_is_not_complete(difference):
    assert not decision.is_complete(replace(DONE, **difference), WANTED)


def test_outside_names_reach_the_daemon_only_with_the_setting_and_without_a_claim():
    assert decision.sends_outside_names(replace(DONE, links=(ETH0,)))
    assert not decision.sends_outside_names(replace(DONE, links=(ETH0, FULL_VPN)))
    assert not decision.sends_outside_names(Resolver(links=(ETH0,)))


@pytest.mark.parametrize(
    ("source", "is_released"),
    [
        (NetworkFile("a.network", has_drop_in=True), True),
        (NetworkFile("a.network", has_drop_in=True, claims_all=True), False),
        (NetworkFile("a.network"), False),
        (Connection("recorded", claims_all=True), True),
        (Connection("other", claims_all=True), False),
        (None, False),
    ],
)
def test_undo_releases_only_what_was_added(source, is_released):
    resolver = Resolver(Setting(connections=("recorded",)), links=(Link("eth0", ("~.",), source=source),))
    assert bool(decision.links_to_release(resolver)) == is_released


def test_file_is_read_as_it_was_written():
    setting = replace(WANTED, connections=("1", "2"), other_lines=("Cache=no",))
    assert Setting.parse(setting.text()) == setting


def test_record_alone_clears_no_value_of_another_file():
    lines = Setting(connections=("1",)).text().splitlines()
    assert [line for line in lines if not line.startswith("#")] == ["[Resolve]"]


def test_package_recognizes_the_file():
    mark = "# Written by `discovery setup-resolver"
    assert WANTED.text().startswith(mark)
    assert mark.replace("`", ".") in (ROOT / "packaging/debian/prerm").read_text()


def test_name_servers_are_compared_in_one_form():
    setting = Setting.parse("DNS=10.0.0.1:53 [FD00:0::1]:8600 fd00::1:53 odd#name")
    assert setting.servers == ("10.0.0.1", "[fd00::1]:8600", "fd00::1:53", "odd#name")


def test_values_of_a_hand_written_file_stay():
    current = Setting.parse("[Resolve]\nDNS=127.0.0.1:8600\nDomains=~cluster.local ~consul\nCache=no\n")
    merged = decision.merged(current, WANTED, may_replace=False)
    assert merged.domains == (*WANTED.domains, "~consul")
    assert decision.values_lost(current, merged) == []


def test_other_name_servers_need_replace_which_keeps_the_record():
    current = Setting(("10.0.0.1",), connections=("1",))
    with pytest.raises(SetupError, match="already has other values"):
        decision.merged(current, WANTED, may_replace=False)
    merged = decision.merged(current, WANTED, may_replace=True)
    assert merged == replace(WANTED, connections=("1",))
    assert decision.values_lost(current, merged) == ["DNS=10.0.0.1"]


def test_network_file_claims_all_names_only_by_its_domains():
    assert networkd.claims_all("[Network]\nDomains = corp.example ~.\n")
    assert not networkd.claims_all("[Network]\n#Domains=~.\nDomains=~corp.example\n")


def test_device_gets_its_settings_back_with_the_domain_and_without_old_keys():
    route = {"dest": {"type": "s", "data": "10.7.0.0"}, "onlink": {"type": "b", "data": True}}
    ipv4 = {"routes": {"type": "aau", "data": [[1]]}, "route-data": {"type": "aa{sv}", "data": [route]}}
    words = bus.bus_arguments("a{sa{sv}}", network_manager.edited({"ipv4": ipv4}, claims_all=True))
    assert " ".join(words) == "1 ipv4 2 route-data aa{sv} 1 2 dest s 10.7.0.0 onlink b true dns-search as 1 ~."


def test_connection_without_ipv4_gets_the_domain_for_ipv6():
    settings = {"ipv4": {"method": {"type": "s", "data": "disabled"}}, "ipv6": {}}
    assert network_manager.edited(settings, claims_all=True)["ipv6"]["dns-search"]["data"] == ["~."]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("--undo --replace", "--undo takes none"),
        ("--zone corp.example", "--zone needs --name-server"),
        ("--name-server node1", "--name-server"),
        ("--name-server 127.0.0.1:0", "port"),
        ("--name-server 127.0.0.1 --zone a..b", "DNS labels"),
    ],
)
def test_invalid_options_are_refused(arguments, reason, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)  # so that no mistake can change this machine
    result = CliRunner().invoke(setup_resolver, arguments.split())
    assert result.exit_code == 2
    assert reason in result.output
