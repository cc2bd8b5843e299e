"""Loading the configuration: precedence, option names, and the error message of every rule."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from discovery.base.config import addresses, loader, validation
from discovery.base.credentials.server_tls import TlsFiles
from discovery.base.errors import ConfigError
from discovery.base.syntax import inputs
from discovery.base.system import cpus
from harness.cluster.certificates import Authority

SECRET = "0123456789abcdef"

COMPLETE_FILE = """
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


def error_for(file: Path | None = None, env: dict[str, str] | None = None, **flags: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        loader.load(file, env or {}, flags)
    return caught.value.detail


def write_config(folder: Path, text: str) -> Path:
    file = folder / "discovery.toml"
    file.write_text(text)
    return file


@pytest.mark.parametrize(("available", "workers"), [(1, 1), (2, 2), (64, 2)])
def test_default_dns_workers_are_at_most_two_at_a_node_and_one_at_an_edge(
    monkeypatch: pytest.MonkeyPatch, available: int, workers: int
) -> None:
    monkeypatch.setattr(cpus, "available", lambda: available)
    follow = ("http://127.0.0.1:1",)
    assert (load().dns.workers, load(follow=follow).dns.workers) == (workers, 1)
    assert (load(dns_workers=4).dns.workers, load(dns_workers=4, follow=follow).dns.workers) == (4, 4)


def test_defaults_are_a_single_node_on_loopback() -> None:
    loaded = load()
    assert (loaded.id, loaded.zone, loaded.peers) == ("n1", "cluster.local", {})
    assert (loaded.http.listen, loaded.dns.listen, loaded.raft.listen) == (
        ("127.0.0.1:8500",),
        ("127.0.0.1:8600",),
        "127.0.0.1:8300",
    )
    assert loaded.dns.workers >= 1


def test_state_directory_is_the_default_data_directory() -> None:
    assert load(env={"STATE_DIRECTORY": "/var/lib/discovery:/var/lib/other"}).data_dir == "/var/lib/discovery"


def test_complete_file_is_loaded(tmp_path: Path) -> None:
    secret = write_config(tmp_path, SECRET + "\n")
    file = tmp_path / "complete.toml"
    file.write_text(COMPLETE_FILE.replace("{secret}", str(secret)))
    loaded = load(file)
    assert loaded.zone == "example.test"
    assert loaded.peers == {"n2": "10.0.0.2:8300"}
    assert loaded.raft.advertise == "10.0.0.1:8300"  # its own peer entry, because it listens on a wildcard
    assert loaded.http.advertise == "http://10.0.0.1:8500"
    assert (loaded.dns.ttl, loaded.dns.udp_max, loaded.dns.max_answers, loaded.log.format) == (7, 1400, 50, "json")
    assert validation.read_secret(loaded) == SECRET.encode()


def test_flag_overrides_variable_overrides_file_overrides_default(tmp_path: Path) -> None:
    file = write_config(tmp_path, "[dns]\nworkers = 2\nttl = 2\nudp_max = 600\n")
    loaded = load(file, {"DISCOVERY_DNS_WORKERS": "3", "DISCOVERY_DNS_TTL": "3"}, dns_workers=4)
    assert (loaded.dns.workers, loaded.dns.ttl, loaded.dns.udp_max, loaded.dns.max_answers) == (4, 3, 600, 100)


@pytest.mark.parametrize("option", loader.OPTIONS, ids=lambda option: option.key)
def test_flag_and_variable_are_derived_from_the_key(option: loader.Option) -> None:
    assert option.flag == "--" + (option.short or option.key).replace(".", "-").replace("_", "-")
    assert "DISCOVERY_" + option.key.upper().replace(".", "_") in option.variables


def test_lists_use_commas_in_variables_and_repeated_flags() -> None:
    loaded = load(env={"DISCOVERY_HTTP": "127.0.0.1:1, [::1]:2"}, dns=("127.0.0.1:3", "127.0.0.2:3"))
    assert loaded.http.listen == ("127.0.0.1:1", "[::1]:2")
    assert loaded.dns.listen == ("127.0.0.1:3", "127.0.0.2:3")


def test_peers_from_flags_and_variables() -> None:
    assert load(id="n1", peer=("n2=127.0.0.1:2", "n3=host-3.example:3")).peers == {
        "n2": "127.0.0.1:2",
        "n3": "host-3.example:3",
    }
    assert load(env={"DISCOVERY_ID": "n1", "DISCOVERY_PEER": "n2=127.0.0.1:2"}).peers == {"n2": "127.0.0.1:2"}


def test_networks_from_every_source_with_several_ranges(tmp_path: Path) -> None:
    (tmp_path / "file").write_text('[networks]\nblue = ["10.1.0.0/16", "fd01::/64"]\n')
    assert load(tmp_path / "file").networks == {"blue": ("10.1.0.0/16", "fd01::/64")}
    variable = {"DISCOVERY_NETWORK": "blue=10.1.0.0/16,blue=fd01::/64, green=10.2.0.0/16"}
    expected = {"blue": ("10.1.0.0/16", "fd01::/64"), "green": ("10.2.0.0/16",)}
    assert load(env=variable).networks == expected
    assert load(network=("blue=10.1.0.0/16", "green=10.2.0.0/16", "blue=fd01::/64")).networks == expected


def test_unknown_and_empty_variables_are_ignored() -> None:
    injected = {"DISCOVERY_PORT": "tcp://10.0.0.1:80", "DISCOVERY_SERVICE_HOST": "10.0.0.1", "DISCOVERY_ZONE": ""}
    assert load(env=injected) == load()


def test_alias_variables_must_agree() -> None:
    assert load(env={"DISCOVERY_RAFT": "127.0.0.1:1", "DISCOVERY_RAFT_LISTEN": "127.0.0.1:1"}).raft.listen
    text = error_for(env={"DISCOVERY_RAFT": "127.0.0.1:1", "DISCOVERY_RAFT_LISTEN": "127.0.0.1:2"})
    assert text == "DISCOVERY_RAFT and DISCOVERY_RAFT_LISTEN: set the same option to different values"


def test_unset_flags_are_ignored() -> None:
    assert load(http=(), dns_workers=None, http_insecure=None, peer=()) == load()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[dns]\nworker = 2\n", "dns.worker: is not a known key (did you mean dns.workers?)"),
        ("colour = 1\n", "colour: is not a known key"),
        ("dns = 3\n", "dns: must be a table (got 3)"),
        ("zone = 5\n", "zone: must be text, not an integer"),
        ("[dns]\nworkers = true\n", "dns.workers: must be an integer (got True)"),
        ("[dns]\nworkers = 'two'\n", "dns.workers: must be an integer (got 'two')"),
        ("[http]\nlisten = 8500\n", "http.listen: must be a list, not an integer"),
        ("[dns]\nforward = true\n", 'dns.forward: must be a list, not true or false; write ["UPSTREAM"]'),
        ("[http]\nlisten = [1]\n", "http.listen: must be text, not an integer"),
        ("[peers]\nn2 = 1\n", "peers: must be text, not an integer"),
        ("peers = 1\n", "peers: must be a table, not an integer"),
        ("zone = \n", "is not valid TOML"),
        ("[dns]\nworkers = 65\n", "dns.workers: must be 1..64 (got 65)"),
    ],
)
def test_file_error_names_file_key_and_rule(tmp_path: Path, text: str, message: str) -> None:
    file = write_config(tmp_path, text)
    error_text = error_for(file)
    assert error_text.startswith(f"{file}: ")
    assert message in error_text


def test_missing_or_binary_file_is_named(tmp_path: Path) -> None:
    assert error_for(tmp_path / "none.toml") == f"{tmp_path}/none.toml: cannot be read: No such file or directory"
    (tmp_path / "bytes.toml").write_bytes(b"\x89PNG")
    assert error_for(tmp_path / "bytes.toml") == f"{tmp_path}/bytes.toml: must be UTF-8 (line 1)"


FRAGMENTS = ["http://", "https://", "[", "]", ":", "::1", ":8500", "1.2.3.4", "/", "=", ".", "@", "%", "n" * 64, "n1"]
TEXTS = st.lists(st.sampled_from([*FRAGMENTS, "\0", "\udcff", "é", " ", "?", "#"]), max_size=5).map("".join)


@example(loader.BY_KEY["http.advertise"], "http://[fd00::1:8500")
@example(loader.BY_KEY["http.advertise"], "http://[x]:1")
@example(loader.BY_KEY["dns.forward"], "/\0")
@example(loader.BY_KEY["dns.tsig_keys"], "k=\0")
@given(st.sampled_from([option for option in loader.OPTIONS if option.kind != "integer"]), TEXTS)
def test_arbitrary_text_is_accepted_or_rejected_by_key(option: loader.Option, text: str) -> None:
    """Malformed values, such as an unbalanced bracket or a NUL, must not raise anything else during a reload."""
    value = text if option.kind in ("text", "boolean") else (text,)
    _, raw = loader.load_with_errors(None, {}, {option.name: value})
    assert {field_error.field for error in raw.errors for field_error in error.errors} <= set(loader.BY_KEY)


def test_toml_beyond_python_limits_is_rejected(tmp_path: Path) -> None:
    for value in ("1" * 5000, "[" * 10_000):
        expected = "deeper than 100 levels" if value.startswith("[") else "is not valid TOML"
        assert expected in error_for(write_config(tmp_path, f"id = {value}"))


def test_advertised_host_invalid_for_a_certificate_is_rejected(tmp_path: Path) -> None:
    files = Authority(tmp_path).files("n1")
    for host in ("n1..example", "n" * 64):
        error_text = error_for(http_cert=files.cert, http_key=files.key, http_advertise=f"https://{host}:8500")
        assert error_text.startswith("--http-advertise: must be http")


def test_variable_error_names_the_variable() -> None:
    assert error_for(env={"DISCOVERY_DNS_WORKERS": "two"}) == "DISCOVERY_DNS_WORKERS: must be an integer (got 'two')"
    assert error_for(env={"DISCOVERY_HTTP_INSECURE": "maybe"}) == (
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
        ({"id": "n1", "peer": ("n2=0.0.0.0:1",)}, "--peer: must be an address that other hosts can connect to"),
        ({"id": "n1", "peer": ("N2=h:1",)}, "--peer: must have peer ids that are DNS labels"),
        ({"id": "n1", "peer": ("n2=h:1", "n2=h:2")}, "--peer: lists n2 twice"),
        ({"id": "n1", "peer": ("n2=h:1", "n3=h:1")}, "--peer: must give each peer its own address"),
        (
            {"id": "n1", "peer": tuple(f"p{i}=h:{i}" for i in range(1, 10))},
            "--peer: must describe a cluster of at most 9",
        ),
        ({"http": ("example.com:8500",)}, "--http: must be an IP address or localhost"),
        ({"http": ("8500",)}, "--http: is ambiguous: give a host too"),
        ({"http": ("::1:8500",)}, "--http: is ambiguous: put an IPv6 address in brackets"),
        ({"http": ("127.0.0.1:65536",)}, "--http: must be a port number"),
        ({"http": ("127.0.0.1:1", "127.0.0.1:1")}, "--http: lists an address twice"),
        ({"raft": "n1:8300"}, "--raft: must be an IP address or localhost"),
        (
            {"raft": "0.0.0.0:8300"},
            "--raft: a non-loopback address needs certificates (--tls-cert, --tls-key, --tls-ca)",
        ),
        ({"http": ("0.0.0.0:8500",)}, "--http: a non-loopback address needs --http-anonymous none (or read-services)"),
        ({"xds": ("0.0.0.0:8502",)}, "--xds: a non-loopback address needs --http-anonymous none (or read-services)"),
        ({"xds": ("localhost",)}, "--xds: must have a port"),
        ({"follow": ("ftp://10.0.0.1:8500",)}, "--follow: must be URLs such as http://10.0.0.1:8500"),
        ({"follow": ("http://n1:0",)}, "--follow: must be URLs such as http://10.0.0.1:8500"),
        ({"follow": ("http://n1",) * 2}, "--follow: lists a node twice"),
        ({"follow": tuple(f"http://n{i}" for i in range(33))}, "--follow: must list at most 32 nodes"),
        ({"follow": ("http://n1",), "token_file": "/nowhere"}, "--token-file: cannot be read"),
        ({"follow": ("http://n1",), "xds": ("0.0.0.0:1",)}, "--xds: a non-loopback address needs --http-anon"),
        (
            {"follow": ("http://n1",), "id": "e", "peer": ("n2=h:1",)},
            "--peer: is not supported on an edge: an edge is not a cluster member",
        ),
        ({"http_advertise": "10.0.0.1:8500"}, "--http-advertise: must be a URL"),
        ({"http_advertise": "http://10.0.0.1:8500/v1"}, "--http-advertise: must be a URL"),
        (
            {"http_advertise": "http://0.0.0.0:8500"},
            "--http-advertise: must be an address that other hosts can connect to",
        ),
        ({"dns_advertise": "ns.example"}, "--dns-advertise: must be an IP address"),
        ({"raft_advertise": "10.0.0.1"}, "--raft-advertise: must be HOST:PORT"),
        ({"raft_secret_file": "/nowhere/secret"}, "--raft-secret-file: cannot be read: No such file or directory"),
        ({"dns_workers": 0}, "--dns-workers: must be 1..64 (got 0)"),
        ({"dns_ttl": 2**31}, "--dns-ttl: must be 0..2147483647"),
        ({"dns_udp_max": 511}, "--dns-udp-max: must be 512..8192"),
        ({"dns_max_answers": 4097}, "--dns-max-answers: must be 1..4096"),
        ({"http_trusted_proxy": ("nginx.example",)}, "--http-trusted-proxy: must be networks such as 10.0.0.0/8"),
        ({"dns_max_stale": "1s"}, "--dns-max-stale: must be 2..2592000 seconds, or 0 for no limit"),
        ({"dns_reverse_zones": ("10.0.0.1/8",)}, "--dns-reverse-zones: must be networks such as 10.0.0.0/8"),
        ({"network": ("blue",)}, "--network: must be NAME=CIDR"),
        ({"network": ("B_1=10.0.0.0/8",)}, "--network: must have names that are DNS labels"),
        ({"network": ("blue=10.0.0.1/8",)}, "--network: must be ranges such as 10.1.0.0/16"),
        ({"network": ("a=10.0.0.0/8", "b=10.0.0.0/8")}, "--network: must not have a range twice, in a and b"),
        ({"network": tuple(f"a=10.{i}.0.0/16" for i in range(65))}, "--network: must have 1..64 ranges each (a)"),
        ({"network": tuple(f"a{i}=10.{i}.0.0/16" for i in range(33))}, "--network: must define at most 32 networks"),
        ({"log_format": "xml"}, "--log-format: must be one of text, json (got 'xml')"),
        ({"log_level": "loud"}, "--log-level: must be one of debug, info, warning, error"),
        ({"dns_tsig_key": ("k",)}, "--dns-tsig-key: must be NAME=FILE (got 'k')"),
        ({"dns_tsig_key": ("a b=/key",)}, "--dns-tsig-key: must have key names that are domain names"),
        ({"dns_tsig_key": ("k=/nowhere",)}, "--dns-tsig-key: the file of key k cannot be read: No such file"),
        ({"dns_update_key": ("k",)}, "--dns-update-key: must name keys from dns.tsig_keys (got 'k')"),
        ({"dns_notify": ("10.0.0.1",)}, "--dns-notify: needs dns.tsig_keys"),
        ({"dns_tls": ("127.0.0.1:853",)}, "--dns-tls: needs a certificate: --http-cert with --http-key"),
        ({"dns_https": ("127.0.0.1:443",)}, "--dns-https: needs a certificate: --http-cert with --http-key"),
        ({"dns_tls": ("n1:853",)}, "--dns-tls: must be an IP address or localhost"),
        ({"dns_forward": ("resolver.example",)}, "--dns-forward: must be an IP address with or without port, ZONE="),
        ({"dns_forward": ("10.0.0.1:0",)}, "--dns-forward: must have a port of 1..65535"),
        ({"dns_forward": ("0.0.0.0",)}, "--dns-forward: must be a unicast address"),
        ({"dns_forward": ("=10.0.0.1",)}, "--dns-forward: must name a zone before ="),
        ({"dns_forward": ("@cname=10.0.0.1", "10.0.0.2")}, "--dns-forward: must not be a default upstream beside"),
        ({"dns_forward": ("@cname=127.0.0.1:8600",)}, "--dns-forward: is this server itself"),
        ({"dns_forward": ("a b=10.0.0.1",)}, "--dns-forward: must name a zone before ="),
        ({"dns_forward": ("/nowhere",)}, "--dns-forward: cannot be read: No such file or directory (got '/nowhere')"),
        ({"dns_forward": ("127.0.0.1:8600",)}, "--dns-forward: is this server itself"),
        ({"dns_forward": ("[::1]:53",), "dns": ("[::]:53",)}, "--dns-forward: is this server itself"),
        (
            {"dns_forward": ("a.cluster.local=10.0.0.1",)},
            "--dns-forward: must not forward a zone that this server serves",
        ),
        (
            {"dns_forward": tuple(f"10.0.0.{number}" for number in range(1, 18))},
            "--dns-forward: must list at most 16 servers",
        ),
        ({"dns_forward_clients": ("10.0.0.1/8",)}, "--dns-forward-clients: must be networks such as 10.0.0.0/8"),
        ({"containers_engine": ("tcp://127.0.0.1",)}, "--containers-engine: must be unix:///PATH or tcp://HOST:PORT"),
        ({"containers_host_address": "0.0.0.0"}, "--containers-host-address: must be an IP address that other hosts"),
        ({"containers_listen": "n1:9"}, "--containers-listen: must be an IP address or localhost"),
        ({"dns_consul_zone": "a_b"}, "--dns-consul-zone: must be DNS labels joined by dots"),
        ({"dns_consul_zone": "a.Cluster.local."}, "--dns-consul-zone: must not contain the main zone or be part of it"),
        ({"dns_consul_zone": "local"}, "--dns-consul-zone: must not contain the main zone or be part of it"),
        (
            {"dns_consul_zone": "consul", "dns_forward": ("consul=10.0.0.1",)},
            "--dns-forward: must not forward a zone that this server serves",
        ),
        ({"tls_cert": "a.pem"}, "--tls-key (key tls.key): is required: --tls-cert, --tls-key and --tls-ca must be set"),
        ({"tls_ca": "a.pem"}, "--tls-cert (key tls.cert): is required: --tls-cert, --tls-key and --tls-ca must be set"),
        (
            {"tls_cert": "/no/a", "tls_key": "/no/b", "tls_ca": "/no/c"},
            "--tls-cert: /no/a cannot be read: No such file",
        ),
    ],
)
def test_invalid_flag_is_named_with_the_rule(flags: dict[str, Any], message: str) -> None:
    assert error_for(**flags).startswith(message)


@pytest.mark.parametrize(
    ("flags", "key"),
    [
        ({"http": ("0.0.0.0:8500",), "http_insecure": True}, "--http-advertise (key http.advertise)"),
        ({"dns": ("[::]:8600",)}, "--dns-advertise (key dns.advertise)"),
        ({"raft": "0.0.0.0:8300"}, "--raft-advertise (key raft.advertise)"),
    ],
)
def test_wildcard_with_peers_needs_an_advertised_address(flags: dict[str, Any], key: str) -> None:
    assert error_for(id="n1", peer=("n2=10.0.0.2:8300",), **flags).startswith(f"{key}: is required with peers")


def test_wildcard_without_peers_needs_no_advertised_address() -> None:
    assert load(http=("0.0.0.0:8500",), http_insecure=True, dns=("0.0.0.0:8600",)).http.advertise == ""


def test_certificates_are_validated_except_for_their_dates(tmp_path: Path) -> None:
    authority = Authority(tmp_path)

    def flags(files: TlsFiles) -> dict[str, str]:
        return {"tls_cert": files.cert, "tls_key": files.key, "tls_ca": files.ca}

    assert load(id="n1", raft="10.0.0.1:8300", **flags(authority.files("n1"))).tls.ca == str(authority.ca)
    assert load(id="n1", **flags(authority.files("n1", days=1, age_days=9))).tls.cert.endswith("n1.pem")
    error_text = error_for(id="n2", **flags(authority.files("n1")))
    assert error_text.startswith(f"--tls-cert: {tmp_path}/n1.pem must list node id n2 as a DNS SAN (it lists n1)")


def test_short_cluster_secret_is_rejected(tmp_path: Path) -> None:
    short = tmp_path / "secret"
    short.write_text("short\n")
    error_text = error_for(raft_secret_file=str(short))
    assert error_text.startswith("--raft-secret-file: must contain at least 16 bytes")
    assert "short\n" not in error_text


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
def test_split_address_and_join_address(text: str, parts: tuple[str, int] | None) -> None:
    assert addresses.split_address(text) == parts
    if parts:
        assert inputs.join_host_port(*parts) == text


@pytest.mark.parametrize("blank", ["", " ", "\n"])
def test_blank_variable_counts_as_unset(tmp_path: Path, blank: str) -> None:
    assert load(write_config(tmp_path, "[dns]\nttl = 2\n"), {"DISCOVERY_DNS_TTL": blank}).dns.ttl == 2


def test_edge_with_a_token_follows_another_host_over_https(tmp_path):
    (tmp_path / "token").write_text("secret\n")
    file = tmp_path / "edge.toml"
    file.write_text(f'[edge]\nfollow = ["localhost", "10.0.0.1"]\ntoken_file = "{tmp_path}/token"\n')
    assert loader.load(file, {}, {}).edge.follow == ("http://localhost:8500", "https://10.0.0.1:8500")


def test_edge_never_ignores_its_ca_file():
    env = {"DISCOVERY_CA_FILE": "ca.pem"}
    assert loader.load(None, env | {"DISCOVERY_FOLLOW": "10.0.0.1"}, {}).edge.follow == ("https://10.0.0.1:8500",)
    with pytest.raises(ConfigError, match=r"DISCOVERY_CA_FILE.* needs HTTPS"):
        loader.load(None, env | {"DISCOVERY_FOLLOW": "http://10.0.0.1:8500"}, {})


@pytest.mark.parametrize(
    ("flags", "warnings"),
    [
        ({"dns_service_ttl": 30}, ["dns.service_ttl is 30 s, but dns.ttl limits it to 5 s; raise dns.ttl too"]),
        ({"dns_service_ttl": 30, "dns_ttl": 30}, []),
        ({"dns_ttl": 0}, []),
    ],
)
def test_explicit_service_ttl_above_the_maximum_gets_a_warning(flags: dict[str, int], warnings: list[str]) -> None:
    assert loader.load_with_warnings(None, {}, flags)[1] == warnings
