"""The deployment files agree with the code and the manual: Dockerfile, compose.yaml, quadlet and units."""

import configparser
import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import click
import pytest

from discovery.base.config.loader import load
from discovery.base.config.schema import OPTIONS, Config
from discovery.cli.daemon.serve import serve
from discovery.cli.drill import plan

ROOT = Path(__file__).parents[3]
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


def parse_serve(line: str, secret: Path) -> Config:
    """Return the configuration of a command line that contains ``serve …``."""
    words = shlex.split(line.replace("\\\n", " "))
    flags = words[words.index("serve") + 1 :]
    flags[flags.index("--raft-secret-file") + 1] = str(secret)
    params: dict[str, Any] = serve.make_context("serve", flags).params
    return load(params.pop("config"), {}, params)


def assert_three_hosts(config: Config) -> None:
    assert config.id == "n1"
    assert config.peers == {"n2": "10.0.0.2:8300", "n3": "10.0.0.3:8300"}
    assert config.raft.advertise == "10.0.0.1:8300"
    assert config.http.advertise == "http://10.0.0.1:8500"
    assert config.http.anonymous == "none"
    assert config.dns.listen == ("0.0.0.0:53",)
    assert config.dns.advertise == "10.0.0.1"


def published(lines: list[str]) -> set[str]:
    return {re.sub(r"^10\.0\.0\.1:\d+:", "", line) for line in lines}


def test_docker_page_command_is_valid_and_publishes_its_ports(secret: Path) -> None:
    line = re.search(r"^docker run --detach (?:.*\\\n)+.*$", DOCKER_PAGE, re.M)
    assert line
    assert_three_hosts(parse_serve(line[0], secret))
    assert published(re.findall(r"--publish (\S+)", line[0])) == {"53/udp", "53/tcp", "8300", "8500"}
    assert "--read-only" in line[0]


def test_quadlet_matches_docker_page(secret: Path) -> None:
    text = QUADLET.replace("\\\n", " ")
    section = text.partition("[Container]")[2].partition("\n[")[0]
    pairs = [line.split("=", 1) for line in section.splitlines() if "=" in line and not line.startswith("#")]
    assert {key for key, _ in pairs} == QUADLET_KEYS
    (line,) = (value for key, value in pairs if key == "Exec")
    assert_three_hosts(parse_serve(line, secret))
    assert published([value for key, value in pairs if key == "PublishPort"]) == {"53/udp", "53/tcp", "8300", "8500"}
    assert ["Volume", "discovery:/var/lib/discovery"] in pairs
    assert ["Secret", "discovery,uid=65532,gid=65532,mode=0400"] in pairs


def test_quadlet_has_no_start_timeout() -> None:
    """Podman passes on only READY=1, so the node cannot extend systemd's default timeout of 90 s."""
    assert "TimeoutStartSec=infinity" in QUADLET.partition("\n[Service]")[2].partition("\n[")[0].splitlines()


def test_image_has_two_stages_and_copies_only_the_daemon() -> None:
    assert re.findall(r"^FROM (\S+)", DOCKERFILE, re.M) == ["${BASE}", "${BASE}"]
    assert re.findall(r"^COPY --from=(.*)$", DOCKERFILE, re.M) == ["build /opt/discovery /opt/discovery"]
    assert re.findall(r"^USER (.*)$", DOCKERFILE, re.M) == ["65532:65532"]
    assert DOCKERFILE.count("--require-hashes") == 2
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    assert ignored[0] == "*", "unlisted files, such as secrets, must not reach the builder"


def test_compose_nodes_differ_only_in_id_and_address() -> None:
    """tests/drills/test_image.py checks the file with a real Compose."""
    assert re.findall(r"^( +)build:", COMPOSE, re.M) == ["    "], "concurrent builds of one tag can fail"
    text = re.sub(r"^    build:.*\n", "", COMPOSE, flags=re.M)
    blocks = [re.search(rf"^  {node}:\n((?:    .*\n)+)", text, re.M) for node in NODES]
    bodies = [
        block[1].replace(f"172.28.53.1{node[1]}", "ADDRESS").replace(node, "NODE")
        for node, block in zip(NODES, blocks, strict=True)
        if block
    ]
    assert len(bodies) == 3
    assert len(set(bodies)) == 1
    assert set(re.findall(r"^ +(DISCOVERY_[A-Z_]+):", COMPOSE, re.M)) <= VARIABLES
    assert "/var/lib/discovery" in bodies[0]


def test_compose_drill_plan_has_required_commands() -> None:
    assert plan.parse((ROOT / "deploy/docker/drill.toml").read_text()).actions("n1") >= {
        "kill",
        "start",
        "stop",
        "pause",
    }


def test_systemd_page_configuration_matches_unit(secret: Path) -> None:
    block = re.search(r"^```toml\n(.*?)^```$", SYSTEMD_PAGE, re.M | re.S)
    assert block
    parsed = tomllib.loads(block[1])
    assert parsed["data_dir"] == "/var/lib/discovery"
    assert parsed["http"]["anonymous"] == "none"
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment, method-assign]
    unit.read(ROOT / "deploy/systemd/discovery.service")
    assert unit["Service"]["ExecStart"].endswith(" --config /etc/discovery/discovery.toml")
    assert unit["Service"]["StateDirectory"] == "discovery"


def test_systemd_page_override_matches_agent_unit() -> None:
    block = re.search(r"^\[Service\]\nFileDescriptorStoreMax=\d+\n(.*?)^```$", SYSTEMD_PAGE, re.M | re.S)
    assert block
    agent = (ROOT / "deploy/systemd/discovery-agent.service").read_text().splitlines()
    permissions = [line for line in agent if line.startswith(("SupplementaryGroups=", "ProtectProc="))]
    assert block[1].splitlines() == permissions


def test_agent_unit_accepts_documented_options() -> None:
    from discovery.cli.daemon.track import track

    line = re.search(r"^ExecStart=\S+ track (.*)$", (ROOT / "deploy/systemd/discovery-agent.service").read_text(), re.M)
    options = re.search(r"^AGENT_OPTIONS=(.*)$", SYSTEMD_PAGE, re.M)
    assert line
    assert options
    context: click.Context = track.make_context("track", shlex.split(line[1].replace("$AGENT_OPTIONS", options[1])))
    assert "10.0.0.9" in map(str, context.params.values())
