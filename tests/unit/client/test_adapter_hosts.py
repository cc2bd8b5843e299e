"""Which hosts of URLs are services."""

from __future__ import annotations

import pytest

from discovery.client import InvalidArgument
from discovery.client.adapters.hosts import Services


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("orders", ("own", "orders")),
        ("Orders.", ("own", "orders")),
        ("cart.shop", ("shop", "cart")),
        ("any.other.svc.example.org", ("other", "any")),
        ("cart", None),
        ("orders.com", None),
        ("orders.svc.example.org", None),
        ("id.any.other.svc.example.org", None),
        ("any.other.svc.example.org.com", None),
    ],
)
def test_only_listed_names_and_those_of_the_zone_are_services(host, expected):
    assert Services(["orders", "cart.shop"], "own", "example.org.").find(host) == expected


@pytest.mark.parametrize("name", ["", "http://orders", "orders:80", "a.b.c", "a,b"])
def test_invalid_name_is_refused(name):
    with pytest.raises(InvalidArgument, match="not the name of a service"):
        Services([name], "default", "cluster.local")
