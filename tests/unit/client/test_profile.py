"""The client profile, and the precedence of connection settings."""

from pathlib import Path

import pytest

from discovery.client import known_cluster, profile
from discovery.client.profile import InvalidProfile, Profile
from discovery.client.servers import DEFAULT_SERVER, InvalidServer, server_url

SERVERS = ("https://10.0.0.1:8500", "https://10.0.0.2:8500")


@pytest.fixture
def environ(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "token").write_text("secret\n")
    profile.write(tmp_path / "client.toml", Profile(SERVERS, tmp_path / "ca.pem", tmp_path / "token"))
    return {profile.VARIABLE: str(tmp_path / "client.toml")}


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("localhost", "http://localhost:8500"),
        (" 10.0.0.1:9000 ", "http://10.0.0.1:9000"),
        (":9000", "http://127.0.0.1:9000"),
        ("::1", "http://[::1]:8500"),
        ("HTTPS://Node/", "https://node:443"),
        ("http://proxy/Registry/", "http://proxy:80/Registry"),
    ],
)
def test_server_url_gets_a_scheme_and_a_port(text: str, url: str) -> None:
    assert server_url(text) == server_url(url) == url


@pytest.mark.parametrize("text", ["", "a..b", "a b", "http://a/\n/b", "host:0", "host:port"])
def test_invalid_server_is_rejected(text: str) -> None:
    with pytest.raises(InvalidServer):
        server_url(text)


def test_written_profile_is_read_back(tmp_path: Path) -> None:
    written = Profile(SERVERS, tmp_path / 'c"a\\ü😀.pem', tmp_path / "token")
    profile.write(tmp_path / "new" / "client.toml", written)
    assert profile.read(tmp_path / "new" / "client.toml") == written
    assert [file.name for file in (tmp_path / "new").iterdir()] == ["client.toml"]


def test_typed_profile_may_have_a_byte_order_mark_and_relative_paths(tmp_path: Path) -> None:
    (tmp_path / "p").write_bytes(b'\xef\xbb\xbf servers = " a, b:1 "\r\nca_file = "ca.pem"\r\ntoken_file = "~/t"\r\n')
    assert profile.read(tmp_path / "p") == Profile(
        ("https://a:8500", "https://b:1"), tmp_path / "ca.pem", Path.home() / "t"
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [('server = "a"', "unknown key 'server'"), ("servers = 1", "URL"), ("ca_file = 1", "path"), ("\n=\n", "p:2")],
)
def test_invalid_profile_is_reported_with_its_name(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "p").write_text(text)
    with pytest.raises(InvalidProfile, match=message) as caught:
        profile.read(tmp_path / "p")
    assert str(tmp_path) in str(caught.value)


def test_user_profile_precedes_the_system_profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(profile, "SYSTEM_PATH", tmp_path / "system.toml")
    environ = {"XDG_CONFIG_HOME": str(tmp_path)}
    assert profile.resolve(environ=environ).servers == (DEFAULT_SERVER,)
    for path in (profile.SYSTEM_PATH, profile.user_path(environ)):
        profile.write(path, Profile(SERVERS))
        assert profile.find(environ) == path
    assert profile.find({**environ, profile.VARIABLE: ""}) is None


@pytest.mark.parametrize(
    ("servers", "sent"),
    [("", True), (SERVERS[1], True), ("10.0.0.2", True), ("http://10.0.0.1:8500", False), (f"{SERVERS[0]},x", False)],
)
def test_profile_token_goes_only_to_the_profile_servers(environ: dict[str, str], servers: str, sent: bool) -> None:
    for settings in (
        profile.resolve(servers, environ=environ),
        profile.resolve(environ={**environ, "DISCOVERY_SERVER": servers}),
    ):
        assert (settings.token_file is not None, "not in the profile" in settings.token_note) == (sent, not sent)


def test_arguments_precede_variables_which_precede_the_profile(environ: dict[str, str]) -> None:
    environ |= {"DISCOVERY_SERVER": "b", "DISCOVERY_TOKEN_FILE": "/b", "DISCOVERY_CA_FILE": "/b.pem"}
    assert profile.resolve(environ=environ) == profile.ConnectionSettings(
        ("https://b:8500",), Path("/b.pem"), Path("/b")
    )
    settings = profile.resolve("a", token="secret", ca_file="/a.pem", environ=environ)
    assert settings == profile.ConnectionSettings(("https://a:8500",), Path("/a.pem"), None, "secret")
    assert "secret" not in repr(settings)


@pytest.mark.parametrize("credential", ["token", "token_file", "jwt_file"])
@pytest.mark.parametrize(
    ("typed", "url"),
    [
        ("10.0.0.9", "https://10.0.0.9:8500"),
        ("node.example:9000", "https://node.example:9000"),
        ("http://10.0.0.9:8500", "http://10.0.0.9:8500"),
        ("localhost:9000", "http://localhost:9000"),
        (":9000", "http://127.0.0.1:9000"),
    ],
)
def test_token_leaves_the_host_in_plain_text_only_on_request(credential, typed, url):
    no_profile = {profile.VARIABLE: ""}
    assert profile.resolve(typed, **{credential: "x"}, environ=no_profile).servers == (url,)
    variables = {**no_profile, f"DISCOVERY_{credential.upper()}": "x", "DISCOVERY_SERVER": typed}
    assert profile.resolve(environ=variables).servers == (url,)


def test_bare_host_in_a_profile_gets_https_for_a_token_from_elsewhere(tmp_path):
    (tmp_path / "p").write_text('servers = "10.0.0.9"')
    environ = {profile.VARIABLE: str(tmp_path / "p")}
    assert profile.resolve(token="x", environ=environ).servers == ("https://10.0.0.9:8500",)
    assert profile.resolve("10.0.0.9", token="x", environ=environ).servers == ("https://10.0.0.9:8500",)


@pytest.mark.parametrize("variable", ["DISCOVERY_CA_FILE", "DISCOVERY_CERT_FILE"])
@pytest.mark.parametrize(
    ("typed", "urls"),
    [
        ("10.0.0.9", ("https://10.0.0.9:8500",)),
        ("localhost", ("https://localhost:8500",)),
        ("", (DEFAULT_SERVER,)),  # an edge, whose nodes need the option
        ("http://localhost:8500", ("http://localhost:8500",)),
        ("http://172.17.0.1:8500,n1", ("http://172.17.0.1:8500", "https://n1:8500")),
    ],
)
def test_tls_option_gives_a_bare_host_https(variable, typed, urls):
    assert profile.resolve(typed, environ={profile.VARIABLE: "", variable: "x.pem"}).servers == urls


@pytest.mark.parametrize("variable", ["DISCOVERY_CA_FILE", "DISCOVERY_CERT_FILE"])
def test_tls_option_is_refused_if_no_server_would_use_it(variable):
    with pytest.raises(InvalidServer, match=f"{variable}.* needs HTTPS"):
        profile.resolve("http://10.0.0.9:8500", environ={profile.VARIABLE: "", variable: "x.pem"})


def test_ca_file_of_a_profile_gives_its_bare_hosts_https(tmp_path):
    (tmp_path / "p").write_text('servers = "localhost"\nca_file = "ca.pem"')
    assert profile.read(tmp_path / "p").servers == ("https://localhost:8500",)


def test_tls_option_applies_to_the_servers_of_the_profile(tmp_path):
    environ = {profile.VARIABLE: str(tmp_path / "p")}
    (tmp_path / "p").write_text('servers = "10.0.0.9"')
    assert profile.resolve(ca_file="ca.pem", environ=environ).servers == ("https://10.0.0.9:8500",)

    (tmp_path / "p").write_text('servers = "http://10.0.0.9:8500"')
    with pytest.raises(InvalidServer, match="needs HTTPS"):
        profile.resolve(ca_file="ca.pem", environ=environ)
    assert profile.resolve("n1", ca_file="ca.pem", environ=environ).servers == ("https://n1:8500",)


def test_bare_host_without_a_token_gets_plain_http():
    assert profile.resolve("10.0.0.9", environ={profile.VARIABLE: ""}).servers == ("http://10.0.0.9:8500",)


def test_unreadable_profile_token_is_skipped_with_a_note(environ: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "token").unlink()
    settings = profile.resolve(environ=environ)
    assert (settings.token_file, "cannot read" in settings.token_note) == (None, True)


@pytest.mark.parametrize("local", ["https://127.0.0.1:8500", "http://127.0.0.1:8500", "https://[::1]:8500"])
@pytest.mark.parametrize("typed", ["localhost", "LOCALHOST:8500", "{scheme}://localhost:8500/"])
def test_localhost_is_the_agent_of_the_profile(environ: dict[str, str], tmp_path: Path, local: str, typed: str) -> None:
    files = tmp_path / "ca.pem", tmp_path / "token"
    profile.write(tmp_path / "client.toml", Profile((local, *SERVERS), *files))
    settings = profile.resolve(typed.format(scheme=local.partition(":")[0]), environ=environ)
    assert settings == profile.ConnectionSettings((local,), *files)


@pytest.mark.parametrize(
    ("typed", "sent"),
    [("localhost", True), ("localhost:8500", False), ("http://localhost:9000", False), ("127.0.0.2:9000", False)],
)
def test_only_bare_localhost_takes_the_port(environ: dict[str, str], tmp_path: Path, typed: str, sent: bool) -> None:
    profile.write(tmp_path / "client.toml", Profile(("https://127.0.0.1:9000",), None, tmp_path / "token"))
    assert (profile.resolve(typed, environ=environ).token_file is not None) == sent


def test_profile_follows_the_members_and_keeps_a_load_balancer_first(environ: dict[str, str], tmp_path: Path) -> None:
    file, balancer, new = tmp_path / "client.toml", "https://lb.example:443", "https://10.0.0.3:8500"
    file.write_text(text := file.read_text().replace("servers = [", f'servers = ["{balancer}", '))
    known_cluster.update(tmp_path / "ca.pem", SERVERS, None)
    known_cluster.update(tmp_path / "ca.pem", [SERVERS[1], new, "http://10.0.0.4:8500", "", "https://a b"], None)
    assert profile.resolve(environ=environ).servers == (balancer, SERVERS[1], new)
    assert [profile.resolve(url, environ=environ).token_file is not None for url in (SERVERS[0], new)] == [False, True]
    assert file.read_text() == text
