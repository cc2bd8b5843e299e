"""``discovery serve`` and ``discovery edge``: how flags become a configuration."""

from typing import Any

import msgspec
import pytest
from click.testing import CliRunner, Result

from discovery.base.config.loader import Config
from discovery.base.config.schema import OPTIONS
from discovery.cli.root import group
from discovery.supervisor import read_config, start
from discovery.supervisor.config_reader import Sources


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> list[Config]:
    """Record the configurations passed to a fake supervisor, which exits with 7."""
    configs: list[Config] = []

    def serve(config: Config, sources: Sources) -> int:
        assert read_config.load(msgspec.msgpack.decode(msgspec.msgpack.encode(sources), type=Sources)) == config
        configs.append(config)
        return 7

    monkeypatch.setattr(start, "serve", serve)
    return configs


def serve(*arguments: str, **env: Any) -> Result:
    return CliRunner().invoke(group, ["serve", *arguments], env=env)


def test_default_is_a_single_node_on_loopback(served) -> None:
    result = serve()
    assert result.exit_code == 7
    assert served[0].id == "n1"
    assert served[0].http.listen == ("127.0.0.1:8500",)
    assert served[0].peers == {}


def test_flags_set_their_keys(served) -> None:
    line = (
        "--id n2 --zone test --dns-workers 3 --peer n1=127.0.0.1:8301 --peer n2=127.0.0.1:8302 --raft 127.0.0.1:8302"
        " --http 127.0.0.1:1 --http [::1]:1 --http-insecure --dns-ttl 9 --log-format json --log-level debug"
    )
    serve(*line.split())
    config = served[0]
    assert (config.id, config.zone, config.dns.workers, config.dns.ttl) == ("n2", "test", 3, 9)
    assert config.http.listen == ("127.0.0.1:1", "[::1]:1")
    assert config.http.insecure
    assert config.peers == {"n1": "127.0.0.1:8301"}
    assert (config.log.format, config.log.level) == ("json", "debug")


def test_long_form_of_a_short_flag_is_accepted(served) -> None:
    line = (
        "--http-listen 127.0.0.1:1 --http [::1]:1 --dns-listen 127.0.0.1:2 --raft-listen 127.0.0.1:3 --id n1"
        " --peers n1=127.0.0.1:3"
    )
    serve(*line.split())
    config = served[0]
    assert (config.http.listen, config.dns.listen) == (("127.0.0.1:1", "[::1]:1"), ("127.0.0.1:2",))
    assert (config.raft.listen, config.peers) == ("127.0.0.1:3", {})


def test_flag_overrides_variable_overrides_file(served, tmp_path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text('zone = "file"\nid = "file"\n[dns]\nttl = 1\n')
    serve("--config", str(file), "--zone", "flag", DISCOVERY_ZONE="env", DISCOVERY_ID="env")
    assert (served[0].zone, served[0].id, served[0].dns.ttl) == ("flag", "env", 1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--http", "nowhere"), "--http"),
        (("--dns-workers", "many"), "--dns-workers: must be an integer"),
        (("--config", "/nonexistent"), "/nonexistent: cannot be read"),
        (("--peer", "n2"), "--peer: must be ID=HOST:PORT"),
    ],
)
def test_configuration_error_exits_2_and_names_option_and_rule(served, arguments, message: str) -> None:
    result = serve(*arguments)
    assert result.exit_code == 2
    assert message in result.stderr
    assert served == []


def test_follow_is_accepted_by_edge_and_rejected_by_serve(served, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "Web_17.example.com")
    file = tmp_path / "edge.toml"
    file.write_text('[edge]\nfollow = ["https://n1:8500", "https://n2:8500"]\n')
    result = CliRunner().invoke(group, ["edge", "--config", str(file), "--dns", "127.0.0.1:1"])
    assert result.exit_code == 7
    assert served[0].edge.follow == ("https://n1:8500", "https://n2:8500")
    assert (served[0].id, served[0].dns.listen) == ("web-17", ("127.0.0.1:1",))
    result = serve("--config", str(file))
    assert (result.exit_code, "edge.follow: is for `discovery edge`" in result.stderr) == (2, True)


def test_edge_requires_follow(served) -> None:
    result = CliRunner().invoke(group, ["edge"])
    assert (result.exit_code, served) == (2, [])
    assert "--follow (key edge.follow): is required" in result.stderr


def test_every_option_has_a_flag() -> None:
    flags = {name for command in ("serve", "edge") for param in group.commands[command].params for name in param.opts}
    assert {option.flag for option in OPTIONS} <= flags
