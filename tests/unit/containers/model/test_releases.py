"""What each version of an engine supports."""

import pytest

from discovery.containers.model.releases import Feature, Release


@pytest.mark.parametrize(
    ("release", "expected"),
    [
        (Release("Docker", "20.10.24+dfsg1"), True),
        (Release("Docker", "dev"), True),
        (Release("Podman", "3.4.4"), False),
        (Release("Podman", "4.3.1", "netavark"), False),
        (Release("Podman", "4.4.0-rc3", "netavark"), True),
        (Release("Podman", "4.10.0"), True),
        (Release("Podman", "4.9.3", "cni"), False),
        (Release("Podman", "5.0.0", "netavark"), True),
        (Release("Podman", ""), False),
        (Release("Podman", "9" * 5000 + ".0"), False),
    ],
)
def test_dns_setting_needs_a_resolver_that_forwards(release, expected):
    assert release.supports(Feature.DNS_SETTING) == expected


@pytest.mark.parametrize(
    ("release", "expected"),
    [
        (Release("Docker", "29.0.0", "nftables"), True),
        (Release("Docker", "29.7.2", "iptables"), False),
        (Release("Docker", "29.7.2"), False),
        (Release("Docker", "28.5.2", "nftables"), False),
        (Release("Podman", "29.0.0", "nftables"), False),
    ],
)
def test_only_dockers_nftables_backend_needs_the_mark(release, expected):
    assert release.supports(Feature.NEEDS_ACCEPT_MARK) == expected


def test_name_has_only_an_unusual_backend():
    assert str(Release("Podman", "4.3.1", "netavark")) == "Podman 4.3.1"
    assert str(Release("Podman", "4.9.3", "cni")) == "Podman 4.9.3 with cni"
