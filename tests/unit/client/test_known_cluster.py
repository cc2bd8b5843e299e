"""A host's CA file and its record of the members follow the cluster, through a daemon or through its clients."""

import asyncio
import base64
import os
import ssl
import stat
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.access import trust
from discovery.base.access.trust import Bundle
from discovery.client import Client, known_cluster, profile
from discovery.client.follower import Follower
from discovery.client.known_cluster import DEPARTED_MAX, KnownCluster
from discovery.client.servers import learned_members
from discovery.daemon.node import client_files
from harness.cluster.certificates import Authority
from harness.fakes import http_server
from harness.waiting import eventually, until


def pem(name: str) -> str:
    return f"-----BEGIN CERTIFICATE-----\n{base64.b64encode(name.encode()).decode()}\n-----END CERTIFICATE-----\n"


def url(number: int) -> str:
    return f"https://n{number}.example:8500"


OLD, NEW, OWN = pem("old"), pem("new"), pem("the operator's")


@given(st.lists(st.sets(st.sampled_from("abcd"), min_size=1), min_size=1), st.sampled_from(["\n", "\r\n"]))
def test_file_holds_the_last_bundle_and_everything_of_the_operator(bundles: list[set[str]], newline: str) -> None:
    own = f"# corporate CA\n{OWN}".replace("\n", newline).rstrip()
    text, previous = own, ()
    for names in bundles:
        bundle = Bundle("".join(map(pem, sorted(names))))
        text, previous = trust.merge(text, bundle, previous), trust.fingerprints(bundle.trusted)
        assert sorted(trust.fingerprints(text)) == sorted((*previous, *trust.fingerprints(OWN)))
        assert text.startswith(own)
        assert trust.merge(text, bundle, previous) == text


def test_digest_ignores_order_repeats_and_line_endings() -> None:
    assert trust.digest(OLD + NEW) == trust.digest((NEW + OLD + NEW).replace("\n", "\r\n")) != trust.digest(NEW)
    assert trust.digest("") == ""


@pytest.mark.parametrize("document", [[], {"ca": OLD}, {"trusted": "none"}, {"trusted": None}])
def test_response_without_a_trusted_ca_is_no_bundle(document: object) -> None:
    with pytest.raises(ValueError, match="no trusted CA"):
        trust.read_bundle(document)


@given(st.lists(st.lists(st.integers(0, 5), min_size=1, unique=True), min_size=1))
def test_servers_are_the_load_balancer_and_the_last_members(history: list[list[int]]) -> None:
    known = KnownCluster()
    for members in history:
        known = known.with_members(map(url, members)).with_members([])
    servers = known.servers([url(99), *map(url, history[0])])
    assert (servers[0], sorted(servers[1:])) == (url(99), sorted(map(url, history[-1])))


def test_departed_members_are_bounded_and_keep_the_first() -> None:
    known = KnownCluster()
    for number in range(DEPARTED_MAX + 10):
        known = known.with_members([url(number)])
    assert (len(known.departed), known.servers([url(0)])) == (DEPARTED_MAX, (url(DEPARTED_MAX + 9),))


def test_host_that_missed_a_rotation_drops_the_former_ca_behind_a_link(tmp_path: Path) -> None:
    (tmp_path / "managed").mkdir()
    (tmp_path / "managed/ca.pem").write_bytes(b"# M\xfcller\n" + (OLD + OWN).encode())
    (link := tmp_path / "ca.pem").symlink_to("managed/ca.pem")
    umask = os.umask(0o077)
    try:
        known_cluster.update(link, [url(1)], Bundle(NEW, former=OLD))
    finally:
        os.umask(umask)
    assert (link.is_symlink(), link.read_bytes()) == (True, b"# M\xfcller\n" + (OWN + NEW).encode())
    modes = {file.name: stat.S_IMODE(file.stat().st_mode) for file in (tmp_path / "managed").iterdir()}
    assert modes == {"ca.pem": 0o644, "ca.cluster.json": 0o644}


def test_second_link_is_not_copied_into_the_public_file(tmp_path: Path) -> None:
    (tmp_path / "private").write_text("private")
    (tmp_path / "inner.pem").symlink_to("private")
    (tmp_path / "ca.pem").symlink_to("inner.pem")
    with pytest.raises(OSError, match="symbolic links"):
        known_cluster.update(tmp_path / "ca.pem", [], Bundle(NEW))
    assert (tmp_path / "inner.pem").is_symlink()


@pytest.mark.parametrize("text", ["", "[]", '{"members": 1}', "\xff"])
def test_damaged_record_is_replaced(tmp_path: Path, text: str) -> None:
    (tmp_path / "ca.cluster.json").write_text(text, "latin-1")
    known_cluster.update(tmp_path / "ca.pem", [url(1)], None)
    assert known_cluster.load(tmp_path / "ca.pem") == KnownCluster((url(1),))


async def test_daemon_acknowledges_only_what_it_has_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_files, "POLL_S", 0.001)
    (file := tmp_path / "ca.pem").write_text(OLD)
    files, seen = client_files.ClientFiles(file), []
    cluster = SimpleNamespace(
        leader="n1", members=[SimpleNamespace(http=url(1), external_url="")], bundle=Bundle(OLD + NEW)
    )

    async def bundle() -> Bundle:
        return cluster.bundle

    task = asyncio.create_task(files.run(lambda: cluster, bundle, lambda: seen.append(files.acknowledged)))
    try:
        await until(lambda: seen)
        assert client_files.ClientFiles(file).acknowledged == trust.digest(file.read_text()) == trust.digest(OLD + NEW)
        file.write_text(OLD + NEW + pem("x").replace("==", ""))
        cluster.bundle = Bundle(NEW, OLD)
        await until(lambda: len(seen) == 2)
        file.write_text(OLD + NEW)
        cluster.members = [SimpleNamespace(http=url(2), external_url="")]
        await until(lambda: len(seen) == 3)
    finally:
        task.cancel()
    assert seen[1:] == [trust.UNWRITABLE, trust.digest(NEW)]
    assert (file.read_text(), known_cluster.load(file).servers([url(1)])) == (NEW, (url(2),))


@pytest.fixture
def logged_in(tmp_path: Path) -> Iterator[tuple[Path, http_server.Server, str]]:
    """Yield the profile of a login, its only server, and the CA of that server."""
    authority, path = Authority(tmp_path / "certs"), tmp_path / "client.toml"
    pair, context = authority.files("n1", "127.0.0.1"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    ca_file, token_file = profile.login_files(path)
    ca_file.write_bytes(authority.pair.cert)
    token_file.write_text("a.secret")
    with http_server.server(context) as server:
        profile.write(path, profile.Profile((server.url,), ca_file, token_file))
        yield path, server, ca_file.read_text()


def test_python_client_updates_the_profile_of_a_login(logged_in, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    path, server, old = logged_in
    new = Authority(tmp_path / "new").ca.read_text()
    members = [{"http": server.url}, {"http": "https://127.0.0.1:1"}]
    server.respond_with((200, {"trusted": old + new, "leader": "n1", "members": members, "instances": []}))
    monkeypatch.setenv(profile.VARIABLE, str(path))
    with Client() as client:
        client.instances("web")
    eventually(lambda: profile.read(path).servers == (server.url, "https://127.0.0.1:1"))
    assert profile.login_files(path)[0].read_text() == old + new


def test_profile_follows_a_running_client_that_has_outlived_its_servers(logged_in, monkeypatch: pytest.MonkeyPatch):
    path, old, _ = logged_in
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path.parent / "certs/n1.pem", path.parent / "certs/n1-key.pem")
    old.respond_with((200, {"leader": "n1", "members": [{"http": old.url}]}))
    monkeypatch.setenv(profile.VARIABLE, str(path))
    with http_server.server(context) as new, Client() as client, Client(url(9)) as other_site:
        eventually(lambda: known_cluster.load(profile.login_files(path)[0]).members)
        old.respond_with((503, {}))
        new.respond_with((200, {"leader": "n2", "members": [{"http": new.url}]}))
        other_site._servers.learn("other", [url(8)])
        client._servers.learn("history", [new.url])
        assert learned_members(frozenset([old.url])) == {new.url}
        eventually(lambda: profile.read(path).servers == (new.url,), 25)


def test_follower_learns_nothing_from_an_unverified_or_leaderless_server(logged_in, tmp_path: Path) -> None:
    path, server, _ = logged_in
    ca_file, follower = profile.login_files(path)[0], Follower(path)
    server.respond_with((200, {"leader": None, "members": [{"http": url(1)}]}))
    follower.update()
    assert (profile.read(path).servers, follower.is_lost) == ((server.url,), False)
    ca_file.write_text(other := Authority(tmp_path / "other").ca.read_text())
    server.respond_with((200, {"trusted": NEW, "leader": "n1", "members": [{"http": url(1)}]}))
    follower.update()
    assert (profile.read(path).servers, ca_file.read_text(), follower.is_lost) == ((server.url,), other, True)


def test_profile_of_an_outside_host_follows_the_external_url_and_gets_members_only_without_one():
    member, old, new = (f"https://{name}.example.com:8500" for name in ("member", "old", "new"))
    known = known_cluster.KnownCluster().with_members([member, f"external={old}"])
    assert known.servers([old]) == (old,)
    known = known.with_members([member, f"external={new}"])
    assert known.servers([old]) == (new, old)
    assert known.servers([member]) == (member, new)
    known = known.with_members([member])
    assert known.servers([old]) == (member, old)
