"""Configuration: layers, names, and every rule with the place it names."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from discovery.config import loader, validation
from discovery.errors import ConfigError
from discovery.security.server_tls import TlsFiles
from harness.cluster.certificates import Authority

SECRET = "0123456789abcdef"

WHOLE_FILE = """
id = "n1"
data_dir = "/var/lib/discovery"
zone = "Example.Test."
[peers]
n1 = "10.0.0.1:8300"
n2 = "10.0.0.2:8300"
[http]
listen = ["10.0.0.1:8500", "[::1]:8500"]
advertise = "http://10.0.0.1:8500/"
insecure = true
[dns]
listen = ["127.0.0.1:8600"]
advertise = "10.0.0.1"
workers = 2
ttl = 7
udp_max = 1400
max_answers = 50
forward = ["192.0.2.53"]
reverse_zones = ["10.0.0.0/8", "fc00::/7"]
consul_zone = ""
[raft]
listen = "0.0.0.0:8300"
secret_file = "{secret}"
[tls]
[log]
format = "json"
level = "debug"
"""


def load(file: Path | None = None, env: dict[str, str] | None = None, **flags: Any) -> loader.Config:
    return loader.load(file, env or {}, flags)


def refusal(file: Path | None = None, env: dict[str, str] | None = None, **flags: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        loader.load(file, env or {}, flags)
    return caught.value.detail


def written(folder: Path, text: str) -> Path:
    file = folder / "discovery.toml"
    file.write_text(text)
    return file


def test_without_options_a_node_is_alone_on_loopback() -> None:
    loaded = load()
    assert (loaded.id, loaded.zone, loaded.peers) == ("n1", "cluster.local", {})
    assert (loaded.http.listen, loaded.dns.listen, loaded.raft.listen) == (
        ("127.0.0.1:8500",),
        ("127.0.0.1:8600",),
        "127.0.0.1:8300",
    )
    assert loaded.dns.workers >= 1
    assert loaded.data_dir == str(Path("discovery-data").absolute())


def test_the_service_managers_state_directory_is_the_data_directory() -> None:
    assert load(env={"STATE_DIRECTORY": "/var/lib/discovery:/var/lib/other"}).data_dir == "/var/lib/discovery"


def test_the_file_of_the_contract_is_read_whole(tmp_path: Path) -> None:
    secret = written(tmp_path, SECRET + "\n")
    file = tmp_path / "whole.toml"
    file.write_text(WHOLE_FILE.replace("{secret}", str(secret)))
    loaded = load(file)
    assert loaded.zone == "example.test"
    assert loaded.peers == {"n2": "10.0.0.2:8300"}
    assert loaded.raft.advertise == "10.0.0.1:8300"  # its own entry, the bind address being a wildcard
    assert loaded.http.advertise == "http://10.0.0.1:8500"
    assert (loaded.dns.ttl, loaded.dns.udp_max, loaded.dns.max_answers, loaded.log.format) == (7, 1400, 50, "json")
    assert validation.read_secret(loaded) == SECRET.encode()


def test_a_flag_beats_a_variable_beats_the_file_beats_the_default(tmp_path: Path) -> None:
    file = written(tmp_path, "[dns]\nworkers = 2\nttl = 2\nudp_max = 600\n")
    loaded = load(file, {"DISCOVERY_DNS_WORKERS": "3", "DISCOVERY_DNS_TTL": "3"}, dns_workers=4)
    assert (loaded.dns.workers, loaded.dns.ttl, loaded.dns.udp_max, loaded.dns.max_answers) == (4, 3, 600, 100)


@pytest.mark.parametrize("option", loader.OPTIONS, ids=lambda option: option.key)
def test_every_option_has_a_flag_and_a_variable_that_follow_its_key(option: loader.Option) -> None:
    assert option.flag == "--" + (option.short or option.key).replace(".", "-").replace("_", "-")
    assert "DISCOVERY_" + option.key.upper().replace(".", "_") in option.variables


def test_lists_are_commas_in_variables_and_repeats_on_the_line() -> None:
    loaded = load(env={"DISCOVERY_HTTP": "127.0.0.1:1, [::1]:2"}, dns=("127.0.0.1:3", "127.0.0.2:3"))
    assert loaded.http.listen == ("127.0.0.1:1", "[::1]:2")
    assert loaded.dns.listen == ("127.0.0.1:3", "127.0.0.2:3")


def test_peers_come_from_every_layer() -> None:
    assert load(id="n1", peer=("n2=127.0.0.1:2", "n3=host-3.example:3")).peers == {
        "n2": "127.0.0.1:2",
        "n3": "host-3.example:3",
    }
    assert load(env={"DISCOVERY_ID": "n1", "DISCOVERY_PEER": "n2=127.0.0.1:2"}).peers == {"n2": "127.0.0.1:2"}


def test_networks_of_clients_come_from_every_layer_and_one_may_have_several_ranges(tmp_path: Path) -> None:
    (tmp_path / "file").write_text('[networks]\nblue = ["10.1.0.0/16", "fd01::/64"]\n')
    assert load(tmp_path / "file").networks == {"blue": ("10.1.0.0/16", "fd01::/64")}
    variable = {"DISCOVERY_NETWORK": "blue=10.1.0.0/16,blue=fd01::/64, green=10.2.0.0/16"}
    expected = {"blue": ("10.1.0.0/16", "fd01::/64"), "green": ("10.2.0.0/16",)}
    assert load(env=variable).networks == expected
    assert load(network=("blue=10.1.0.0/16", "green=10.2.0.0/16", "blue=fd01::/64")).networks == expected


def test_variables_that_are_no_options_or_empty_are_ignored() -> None:
    injected = {"DISCOVERY_PORT": "tcp://10.0.0.1:80", "DISCOVERY_SERVICE_HOST": "10.0.0.1", "DISCOVERY_ZONE": ""}
    assert load(env=injected) == load()


def test_two_variables_of_one_option_must_agree() -> None:
    assert load(env={"DISCOVERY_RAFT": "127.0.0.1:1", "DISCOVERY_RAFT_LISTEN": "127.0.0.1:1"}).raft.listen
    text = refusal(env={"DISCOVERY_RAFT": "127.0.0.1:1", "DISCOVERY_RAFT_LISTEN": "127.0.0.1:2"})
    assert text == "DISCOVERY_RAFT and DISCOVERY_RAFT_LISTEN: mean the same option and differ"


def test_parameters_of_a_command_line_that_were_not_given_count_as_absent() -> None:
    assert load(http=(), dns_workers=None, http_insecure=None, peer=()) == load()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[dns]\nworker = 2\n", "dns.worker: is no known key (did you mean dns.workers?)"),
        ("colour = 1\n", "colour: is no known key"),
        ("dns = 3\n", "dns: must be a table (got 3)"),
        ("zone = 5\n", "zone: must be text, not an integer"),
        ("[dns]\nworkers = true\n", "dns.workers: must be an integer, not true or false"),
        ("[dns]\nworkers = '2'\n", "dns.workers: must be an integer, not text"),
        ("[http]\nlisten = '127.0.0.1:1'\n", "http.listen: must be a list, not text"),
        ("[http]\nlisten = [1]\n", "http.listen: must be text, not an integer"),
        ("[peers]\nn2 = 1\n", "peers: must be text, not an integer"),
        ("peers = 1\n", "peers: must be a table, not an integer"),
        ("zone = \n", "is no TOML"),
        ("[dns]\nworkers = 65\n", "dns.workers: must be 1..64 (got 65)"),
    ],
)
def test_an_error_in_the_file_names_file_key_and_rule(tmp_path: Path, text: str, message: str) -> None:
    file = written(tmp_path, text)
    shown = refusal(file)
    assert shown.startswith(f"{file}: ")
    assert message in shown


def test_a_file_that_is_missing_or_no_text_is_named(tmp_path: Path) -> None:
    assert refusal(tmp_path / "none.toml") == f"{tmp_path}/none.toml: cannot be read: No such file or directory"
    (tmp_path / "bytes.toml").write_bytes(b"\xff\xfe")
    assert refusal(tmp_path / "bytes.toml") == f"{tmp_path}/bytes.toml: must be UTF-8"


PIECES = ["http://", "https://", "[", "]", ":", "::1", ":8500", "1.2.3.4", "/", "=", ".", "@", "%", "n" * 64, "n1"]
TEXTS = st.lists(st.sampled_from([*PIECES, "\0", "\udcff", "é", " ", "?", "#"]), max_size=5).map("".join)


@example(loader.BY_KEY["http.advertise"], "http://[fd00::1:8500")
@example(loader.BY_KEY["http.advertise"], "http://[x]:1")
@example(loader.BY_KEY["dns.forward"], "/\0")
@example(loader.BY_KEY["dns.tsig_keys"], "k=\0")
@given(st.sampled_from([option for option in loader.OPTIONS if option.kind != "integer"]), TEXTS)
def test_whatever_is_written_is_taken_or_refused_by_its_name(option: loader.Option, text: str) -> None:
    value = text if option.kind in ("text", "boolean") else (text,)
    _, settings = loader.load_with_errors(None, {}, {option.name: value})
    assert {error.field for fault in settings.errors for error in fault.errors} <= set(loader.BY_KEY)


def test_toml_that_python_cannot_read_is_refused_too(tmp_path: Path) -> None:
    for value in ("1" * 5000, "[" * 10_000):
        assert "is no TOML" in refusal(written(tmp_path, f"id = {value}"))


def test_an_advertised_host_that_no_certificate_can_name_is_refused(tmp_path: Path) -> None:
    files = Authority(tmp_path).files("n1")
    for host in ("n1..example", "n" * 64):
        shown = refusal(http_cert=files.cert, http_key=files.key, http_advertise=f"https://{host}:8500")
        assert shown.startswith("--http-advertise: must be http")


def test_an_error_in_a_variable_names_it() -> None:
    assert refusal(env={"DISCOVERY_DNS_WORKERS": "two"}) == "DISCOVERY_DNS_WORKERS: must be an integer (got 'two')"
    assert refusal(env={"DISCOVERY_HTTP_INSECURE": "maybe"}) == (
        "DISCOVERY_HTTP_INSECURE: must be true or false (got 'maybe')"
    )


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"id": "N 1"}, "--id: must be a DNS label"),
        ({"data_dir": ""}, "--data-dir: must not be empty"),
        ({"zone": "a" * 50 + "." + "b" * 7}, "--zone: must have 1..57 characters"),
        ({"zone": "a..b"}, "--zone: must be DNS labels joined by dots"),
        ({"zone": "."}, "--zone: must have 1..57 characters"),
        ({"peer": ("n2=127.0.0.1:2",)}, "--id (key id): is required with peers"),
        ({"id": "n1", "peer": ("n2",)}, "--peer: must be ID=HOST:PORT"),
        ({"id": "n1", "peer": ("n2=h",)}, "--peer: must be HOST:PORT (n2) (got 'h')"),
        ({"id": "n1", "peer": ("n2=h:0",)}, "--peer: must be HOST:PORT (n2)"),
        ({"id": "n1", "peer": ("n2=h:70000",)}, "--peer: must be HOST:PORT (n2)"),
        ({"id": "n1", "peer": ("n2=0.0.0.0:1",)}, "--peer: must be an address that others can dial"),
        ({"id": "n1", "peer": ("N2=h:1",)}, "--peer: must name each peer by its id"),
        ({"id": "n1", "peer": ("n2=h:1", "n2=h:2")}, "--peer: names n2 twice"),
        ({"id": "n1", "peer": ("n2=h:1", "n3=h:1")}, "--peer: must give each peer its own address"),
        ({"id": "n1", "peer": tuple(f"p{i}=h:{i}" for i in range(1, 10))}, "--peer: must make a cluster of at most 9"),
        ({"http": ("localhost:8500",)}, "--http: must be an IP address and a port"),
        ({"http": ("127.0.0.1",)}, "--http: must be an IP address and a port"),
        ({"http": ("::1:8500",)}, "--http: must be an IP address and a port"),
        ({"http": ("127.0.0.1:65536",)}, "--http: must be an IP address and a port"),
        ({"http": ("127.0.0.1:1", "127.0.0.1:1")}, "--http: names an address twice"),
        ({"raft": "n1:8300"}, "--raft: must be an IP address and a port"),
        ({"raft": "0.0.0.0:8300"}, "--raft: beyond loopback needs certificates (--tls-cert, --tls-key, --tls-ca) or a"),
        ({"http": ("0.0.0.0:8500",)}, "--http: beyond loopback needs --http-anonymous none (or read)"),
        ({"xds": ("0.0.0.0:8502",)}, "--xds: beyond loopback needs --http-anonymous none (or read)"),
        ({"xds": ("localhost:8502",)}, "--xds: must be an IP address and a port"),
        ({"follow": ("10.0.0.1:8500",)}, "--follow: must be URLs such as http://10.0.0.1:8500"),
        ({"follow": ("http://n1:8500/",)}, "--follow: must be URLs such as http://10.0.0.1:8500"),
        ({"follow": ("http://n1",) * 2}, "--follow: names a node twice"),
        ({"follow": tuple(f"http://n{i}" for i in range(33))}, "--follow: must name at most 32 nodes"),
        ({"follow": ("http://n1",), "token_file": "/nowhere"}, "--token-file: cannot be read"),
        ({"follow": ("http://n1",), "xds": ("127.0.0.1:1",)}, "--xds: is not for an edge"),
        ({"follow": ("http://n1",), "id": "e", "peer": ("n2=h:1",)}, "--peer: is not for an edge: it is no member"),
        ({"http_advertise": "10.0.0.1:8500"}, "--http-advertise: must be a URL"),
        ({"http_advertise": "http://10.0.0.1:8500/v1"}, "--http-advertise: must be a URL"),
        ({"http_advertise": "http://0.0.0.0:8500"}, "--http-advertise: must be an address that others can dial"),
        ({"dns_advertise": "ns.example"}, "--dns-advertise: must be an IP address"),
        ({"raft_advertise": "10.0.0.1"}, "--raft-advertise: must be HOST:PORT"),
        ({"raft_secret_file": "/nowhere/secret"}, "--raft-secret-file: cannot be read: No such file or directory"),
        ({"dns_workers": 0}, "--dns-workers: must be 1..64 (got 0)"),
        ({"dns_ttl": -1}, "--dns-ttl: must be 0..2147483647"),
        ({"dns_udp_max": 511}, "--dns-udp-max: must be 512..4096"),
        ({"dns_max_answers": 4097}, "--dns-max-answers: must be 1..4096"),
        ({"dns_reverse_zones": ("10.0.0.1/8",)}, "--dns-reverse-zones: must be networks such as 10.0.0.0/8"),
        ({"network": ("blue",)}, "--network: must be NAME=CIDR"),
        ({"network": ("B_1=10.0.0.0/8",)}, "--network: must have names that are DNS labels"),
        ({"network": ("blue=10.0.0.1/8",)}, "--network: must be ranges such as 10.1.0.0/16"),
        ({"network": ("a=10.0.0.0/8", "b=10.0.0.0/8")}, "--network: must not have a range twice, in a and b"),
        ({"network": tuple(f"a=10.{i}.0.0/16" for i in range(65))}, "--network: must have 1..64 ranges each (a)"),
        ({"network": tuple(f"a{i}=10.{i}.0.0/16" for i in range(33))}, "--network: must be at most 32"),
        ({"log_format": "xml"}, "--log-format: must be text or json (got 'xml')"),
        ({"log_level": "loud"}, "--log-level: must be debug or info or warning or error"),
        ({"dns_tsig_key": ("k",)}, "--dns-tsig-key: must be NAME=FILE (got 'k')"),
        ({"dns_tsig_key": ("a b=/key",)}, "--dns-tsig-key: must name keys as domain names"),
        ({"dns_tsig_key": ("k=/nowhere",)}, "--dns-tsig-key: file of the key k: cannot be read: No such file"),
        ({"dns_update_key": ("k",)}, "--dns-update-key: must name keys of dns.tsig_keys (got 'k')"),
        ({"dns_notify": ("10.0.0.1",)}, "--dns-notify: needs dns.tsig_keys"),
        ({"dns_tls": ("127.0.0.1:853",)}, "--dns-tls: needs a certificate: --http-cert with --http-key"),
        ({"dns_https": ("127.0.0.1:443",)}, "--dns-https: needs a certificate: --http-cert with --http-key"),
        ({"dns_tls": ("localhost:853",)}, "--dns-tls: must be an IP address and a port"),
        ({"dns_forward": ("resolver.example",)}, "--dns-forward: must be an IP address with or without port, ZONE="),
        ({"dns_forward": ("10.0.0.1:0",)}, "--dns-forward: must have a port of 1..65535"),
        ({"dns_forward": ("0.0.0.0",)}, "--dns-forward: must be the address of one server"),
        ({"dns_forward": ("=10.0.0.1",)}, "--dns-forward: must name a zone before ="),
        ({"dns_forward": ("a b=10.0.0.1",)}, "--dns-forward: must name a zone before ="),
        ({"dns_forward": ("/nowhere",)}, "--dns-forward: cannot be read: No such file or directory (got '/nowhere')"),
        ({"dns_forward": ("127.0.0.1:8600",)}, "--dns-forward: is this server itself"),
        ({"dns_forward": ("[::1]:53",), "dns": ("[::]:53",)}, "--dns-forward: is this server itself"),
        ({"dns_forward": ("a.cluster.local=10.0.0.1",)}, "--dns-forward: must not name our own zone, or one in it"),
        (
            {"dns_forward": tuple(f"10.0.0.{number}" for number in range(1, 18))},
            "--dns-forward: must name at most 16 servers",
        ),
        ({"dns_forward_clients": ("10.0.0.1/8",)}, "--dns-forward-clients: must be networks such as 10.0.0.0/8"),
        ({"containers_engine": ("tcp://127.0.0.1:2375",)}, "--containers-engine: must be unix:///PATH"),
        ({"containers_host_address": "0.0.0.0"}, "--containers-host-address: must be an IP address that others can"),
        ({"containers_listen": "localhost:9"}, "--containers-listen: must be an IP address and a port"),
        ({"dns_consul_zone": "a_b"}, "--dns-consul-zone: must be DNS labels joined by dots"),
        ({"dns_consul_zone": "a.Cluster.local."}, "--dns-consul-zone: must stand beside the zone, not in or above it"),
        ({"dns_consul_zone": "local"}, "--dns-consul-zone: must stand beside the zone, not in or above it"),
        (
            {"dns_consul_zone": "consul", "dns_forward": ("consul=10.0.0.1",)},
            "--dns-forward: must not name our own zone, or one in it",
        ),
        ({"tls_cert": "a.pem"}, "--tls-key (key tls.key): is required with the other two of --tls-cert, --tls-key and"),
        ({"tls_ca": "a.pem"}, "--tls-cert (key tls.cert): is required with the other two"),
        (
            {"tls_cert": "/no/a", "tls_key": "/no/b", "tls_ca": "/no/c"},
            "--tls-cert: /no/a cannot be read: No such file",
        ),
    ],
)
def test_a_flag_that_breaks_a_rule_is_named_with_the_rule(flags: dict[str, Any], message: str) -> None:
    assert refusal(**flags).startswith(message)


@pytest.mark.parametrize(
    ("flags", "key"),
    [
        ({"http": ("0.0.0.0:8500",), "http_insecure": True}, "--http-advertise (key http.advertise)"),
        ({"dns": ("[::]:8600",)}, "--dns-advertise (key dns.advertise)"),
        ({"raft": "0.0.0.0:8300"}, "--raft-advertise (key raft.advertise)"),
    ],
)
def test_with_peers_a_wildcard_needs_an_advertised_address(flags: dict[str, Any], key: str) -> None:
    assert refusal(id="n1", peer=("n2=10.0.0.2:8300",), **flags).startswith(f"{key}: is required with peers")


def test_alone_a_wildcard_needs_none() -> None:
    assert load(http=("0.0.0.0:8500",), http_insecure=True, dns=("0.0.0.0:8600",)).http.advertise == ""


def test_certificates_are_judged_before_the_start_but_not_by_the_time(tmp_path: Path) -> None:
    made = Authority(tmp_path)

    def flags(files: TlsFiles) -> dict[str, str]:
        return {"tls_cert": files.cert, "tls_key": files.key, "tls_ca": files.ca}

    assert load(id="n1", raft="10.0.0.1:8300", **flags(made.files("n1"))).tls.ca == str(made.ca)
    assert load(id="n1", **flags(made.files("n1", days=1, age_days=9))).tls.cert.endswith("n1.pem")
    shown = refusal(id="n2", **flags(made.files("n1")))
    assert shown.startswith(f"--tls-cert: {tmp_path}/n1.pem is not for node n2, whose id must be a DNS name in it (it")


def test_a_secret_too_short_to_resist_guessing_is_refused(tmp_path: Path) -> None:
    short = tmp_path / "secret"
    short.write_text("short\n")
    shown = refusal(raft_secret_file=str(short))
    assert shown.startswith("--raft-secret-file: must hold at least 16 bytes")
    assert "short\n" not in shown


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("127.0.0.1:80", ("127.0.0.1", 80)),
        ("[::1]:80", ("::1", 80)),
        ("host.example:1", ("host.example", 1)),
        ("::1:80", None),
        ("[host]:80", None),
        (":80", None),
        ("host", None),
        ("host:", None),
        ("host:x", None),
        ("host:٣", None),
        ("host:99999", None),
    ],
)
def test_addresses_are_split_at_the_last_colon_outside_brackets(text: str, parts: tuple[str, int] | None) -> None:
    assert validation.split_address(text) == parts
    if parts:
        assert validation.join_address(*parts) == text
