"""What is shipped beside the code agrees with it and with itself: Dockerfile, compose.yaml, quadlet, pages."""

from __future__ import annotations

import configparser
import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import click
import pytest

from discovery.cli.daemon.serve import serve
from discovery.config.loader import load
from discovery.config.schema import OPTIONS, Config
from discovery.drill import plan

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "Dockerfile").read_text()
COMPOSE = (ROOT / "compose.yaml").read_text()
QUADLET = (ROOT / "deploy/podman/discovery.container").read_text()
DOCKER_PAGE = (ROOT / "docs/deploy/docker.md").read_text()
SYSTEMD_PAGE = (ROOT / "docs/deploy/systemd.md").read_text()
VARIABLES = {name for option in OPTIONS for name in option.variables}
NODES = ("n1", "n2", "n3")
QUADLET_KEYS = {  # podman-systemd.unit(5), version 4.4 to 4.6
    "Image", "ContainerName", "Exec", "Volume", "Secret", "PublishPort", "ReadOnly", "DropCapability",
    "NoNewPrivileges", "PodmanArgs", "Notify",
}  # fmt: skip


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    file = tmp_path / "secret"
    file.write_text("0123456789abcdef0123456789abcdef")
    file.chmod(0o600)
    return file


def served(line: str, secret: Path) -> Config:
    """The configuration that a command line with ``serve …`` in it makes."""
    words = shlex.split(line.replace("\\\n", " "))
    flags = words[words.index("serve") + 1 :]
    flags[flags.index("--raft-secret-file") + 1] = str(secret)
    given: dict[str, Any] = serve.make_context("serve", flags).params
    return load(given.pop("config"), {}, given)


def assert_three_hosts(config: Config) -> None:
    assert config.id == "n1"
    assert config.peers == {"n2": "10.0.0.2:8300", "n3": "10.0.0.3:8300"}
    assert config.raft.advertise == "10.0.0.1:8300"
    assert config.http.advertise == "http://10.0.0.1:8500"
    assert config.dns.listen == ("0.0.0.0:53",)
    assert config.dns.advertise == "10.0.0.1"


def published(lines: list[str]) -> set[str]:
    return {re.sub(r"^10\.0\.0\.1:\d+:", "", line) for line in lines}


def test_the_line_of_the_docker_page_is_a_configuration_and_publishes_what_it_listens_on(secret: Path) -> None:
    line = re.search(r"^docker run --detach (?:.*\\\n)+.*$", DOCKER_PAGE, re.M)
    assert line
    assert_three_hosts(served(line[0], secret))
    assert published(re.findall(r"--publish (\S+)", line[0])) == {"53/udp", "53/tcp", "8300", "8500"}
    assert "--read-only" in line[0]


def test_the_quadlet_says_the_same(secret: Path) -> None:
    text = QUADLET.replace("\\\n", " ")
    section = text.partition("[Container]")[2].partition("\n[")[0]
    pairs = [line.split("=", 1) for line in section.splitlines() if "=" in line and not line.startswith("#")]
    assert {key for key, _ in pairs} == QUADLET_KEYS
    (line,) = (value for key, value in pairs if key == "Exec")
    assert_three_hosts(served(line, secret))
    assert published([value for key, value in pairs if key == "PublishPort"]) == {"53/udp", "53/tcp", "8300", "8500"}
    assert ["Volume", "discovery:/var/lib/discovery"] in pairs
    assert ["Secret", "discovery,uid=65532,gid=65532,mode=0400"] in pairs


def test_systemd_does_not_kill_a_container_that_waits_for_the_others() -> None:
    """Podman hands on READY=1 alone: the node cannot ask for more time, and systemd's own limit is 90 s."""
    assert "TimeoutStartSec=infinity" in QUADLET.partition("\n[Service]")[2].partition("\n[")[0].splitlines()


def test_the_image_is_of_two_stages_and_keeps_nothing_of_the_first_but_the_daemon() -> None:
    assert re.findall(r"^FROM (\S+)", DOCKERFILE, re.M) == ["${BASE}", "${BASE}"]
    assert re.findall(r"^COPY --from=(.*)$", DOCKERFILE, re.M) == ["build /opt/discovery /opt/discovery"]
    assert re.findall(r"^USER (.*)$", DOCKERFILE, re.M) == ["65532:65532"]
    assert DOCKERFILE.count("--require-hashes") == 2
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    assert ignored[0] == "*", "what is not named does not reach the builder: no secret, no data"


def test_the_nodes_of_compose_differ_only_in_their_own_id_and_address() -> None:
    """Checked by a real Compose in tests/drills/test_image.py; this needs nothing."""
    blocks = [re.search(rf"^  {node}:\n((?:    .*\n)+)", COMPOSE, re.M) for node in NODES]
    bodies = [
        block[1].replace(f"172.28.53.1{node[1]}", "ADDRESS").replace(node, "NODE")
        for node, block in zip(NODES, blocks, strict=True)
        if block
    ]
    assert len(bodies) == 3
    assert len(set(bodies)) == 1
    assert set(re.findall(r"^ +(DISCOVERY_[A-Z_]+):", COMPOSE, re.M)) <= VARIABLES
    assert "/var/lib/discovery" in bodies[0]


def test_the_drill_of_compose_can_do_what_it_breaks() -> None:
    assert plan.parse((ROOT / "deploy/docker/drill.toml").read_text()).actions("n1") >= {"kill", "start", "stop", "pause"}


def test_the_configuration_of_the_systemd_page_is_where_the_unit_looks(secret: Path) -> None:
    block = re.search(r"^```toml\n(.*?)^```$", SYSTEMD_PAGE, re.M | re.S)
    assert block
    parsed = tomllib.loads(block[1])
    assert parsed["data_dir"] == "/var/lib/discovery"
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment, method-assign]
    unit.read(ROOT / "deploy/systemd/discovery.service")
    assert unit["Service"]["ExecStart"].endswith(" --config /etc/discovery/discovery.toml")
    assert unit["Service"]["StateDirectory"] == "discovery"


def test_a_node_with_an_engine_may_do_what_the_agent_of_a_host_may() -> None:
    block = re.search(r"^```ini\n\[Service\]\n(.*?)^```$", SYSTEMD_PAGE, re.M | re.S)
    assert block
    agent = (ROOT / "deploy/systemd/discovery-agent.service").read_text().splitlines()
    rights = [line for line in agent if line.startswith(("SupplementaryGroups=", "ProtectProc="))]
    assert block[1].splitlines() == rights


def test_the_agent_of_the_unit_takes_the_options_of_its_line() -> None:
    from discovery.cli.daemon.agent import agent

    line = re.search(r"^ExecStart=\S+ agent (.*)$", (ROOT / "deploy/systemd/discovery-agent.service").read_text(), re.M)
    options = re.search(r"^AGENT_OPTIONS=(.*)$", SYSTEMD_PAGE, re.M)
    assert line
    assert options
    context: click.Context = agent.make_context("agent", shlex.split(line[1].replace("$AGENT_OPTIONS", options[1])))
    assert "10.0.0.9" in map(str, context.params.values())
