"""The ports that `discovery upgrade` lists before it leaves the previous release."""

from discovery.base.traffic.projects import CallerGroup, Opening, PrivateContainer
from discovery.base.traffic.reach import CLUSTER_PORTS
from discovery.cli.daemon.upgrade_losses import closing_ports


def meta(service, **access):
    return PrivateContainer(service, CallerGroup("shop"), **access).to_meta() | {CLUSTER_PORTS: "80/tcp,81/tcp"}


def test_only_the_exposed_ports_of_closed_containers_are_listed():
    metas = [meta("web", open_ports=("80/tcp",)), meta("api", open_to=("*",)), meta("db"), {CLUSTER_PORTS: "1/tcp"}]

    assert closing_ports(metas, [Opening("db.shop", "*"), Opening("web.shop", "blog")]) == ["web.shop:81/tcp"]
