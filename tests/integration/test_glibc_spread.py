"""Calls by a glibc client to instances in its own subnet, where it prefers the longest common prefix."""

import contextlib
import sys

import pytest

from harness.containers.bridges import Namespace
from harness.containers.glibc_caller import call_by_name
from harness.containers.netns import container

pytestmark = pytest.mark.long
PROVIDERS = {"a": "10.77.0.2", "b": "10.77.0.40", "c": "10.77.0.41", "d": "10.77.0.130"}


def test_max_addresses_spreads_the_calls_of_glibc(tmp_path):
    with container(tmp_path, "--dns-consul-zone", "consul") as host, contextlib.ExitStack() as stack:
        network = Namespace(stack, host.name, "caller")
        network.add_bridge("br0", "10.77.0")
        for name, address in PROVIDERS.items():
            network.start(name, "br0", address)
            host.register("web", name, address=address, port=80, weight=7 if name == "d" else 1)

        def calls(name):
            return call_by_name(host.name, [name] * 300, host.etc / "resolv.conf")

        def configure(*options):
            result = host.run(sys.executable, "-m", "discovery", "service", "set", "web", *options)
            assert result.returncode == 0, result.stderr

        assert calls("web") == {"a": 300}

        configure("--max-addresses", "1", "--alias", "www.cluster.local")
        for name in ("web", "web.service.consul.", "www.cluster.local."):
            assert calls(name) == pytest.approx(dict.fromkeys(PROVIDERS, 75), abs=5), name

        configure("--use-weight")
        assert calls("web") == pytest.approx({"a": 30, "b": 30, "c": 30, "d": 210}, abs=8)

        configure("--unset", "max-addresses")
        assert calls("web") == {"a": 300}
