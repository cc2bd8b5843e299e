"""Rotations on real Raft members with real files, mostly in this process."""

import asyncio
import contextlib
import itertools
import signal
import socket
import ssl
import time
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from discovery.base import feature_levels
from discovery.base.access import join_token, trust
from discovery.base.command import PutToken
from discovery.base.config import cluster_secret
from discovery.base.config.schema import Config, with_value
from discovery.base.credentials import renewal_plan, renewal_scheduler, server_tls, tokens
from discovery.base.credentials.pem_files import in_memory
from discovery.base.credentials.rotation_plan import STEP_RPC, Progress, Rotation, Step, StepRequest, decide, identify
from discovery.base.errors import Conflict, NotApplied, RegistryError, Unavailable
from discovery.base.system import atomic_file
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.raft import Raft, RaftConfig
from discovery.cluster.raft.protocol.types import RaftSettings
from discovery.cluster.registry.service import Registry
from discovery.daemon.node import keyrings
from discovery.daemon.node import rotation as node_rotation
from discovery.daemon.node.certificates import Certificates
from discovery.security import ca, identity, renew, rotate
from harness.cluster.cli import run_cli
from harness.cluster.nodes import running_node
from harness.waiting import eventually, until

OLD_SECRET = b"the secret of the first day"


@pytest.fixture(autouse=True)
def _no_child_processes(monkeypatch):
    def run_module(name, *arguments, stdin=b""):
        if name == "renew":
            return msgspec.json.encode(
                renew.renew(msgspec.json.decode(*arguments, type=renewal_plan.Request), time.time())
            )
        return msgspec.msgpack.encode(rotate.call(*msgspec.msgpack.decode(stdin)))

    monkeypatch.setattr(renewal_scheduler, "run_module", run_module)
    monkeypatch.setattr(keyrings, "run_module", run_module)


def configure(folder, id, root=None, *, has_ca_key=True, secret_file=""):
    """Write a node's files. Without ``root``, it has no certificate."""
    tls = folder / id / "tls"
    tls.mkdir(parents=True)
    values = {"id": id, "data_dir": str(folder / id), "raft.secret_file": str(secret_file)}
    if root is not None:
        pair = ca.issue(root, ca.Subject(id, ("localhost",)), 90, time.time())
        for name, content in {"cert": pair.cert, "key": pair.key, "ca": root.cert, "ca_key": root.key}.items():
            (tls / name).write_bytes(content)
            values[f"tls.{name}"] = str(tls / name) if has_ca_key or name != "ca_key" else ""
        values |= {"http.cert": values["tls.cert"], "http.key": values["tls.key"]}
    config = Config()
    for key, value in values.items():
        config = with_value(config, key, value)
    return config


def new_root():
    return ca.new_authority("test", 3650, time.time())


class Nodes(contextlib.AbstractAsyncContextManager):
    def __init__(self, *configs):
        self.configs = {config.id: config for config in configs}
        self.sockets = {id: socket.create_server(("127.0.0.1", 0)) for id in self.configs}
        self.peers = {id: f"127.0.0.1:{sock.getsockname()[1]}" for id, sock in self.sockets.items()}
        self.rafts, self.registries, self.certificates, self.rotators = {}, {}, {}, {}

    async def __aenter__(self):
        for id in self.configs:
            await self.start(id)
        await until(lambda: all(raft.status().level == feature_levels.LEVEL for raft in self.rafts.values()))
        return self

    async def __aexit__(self, *_):
        for id in list(self.rafts):
            await self.stop(id)
        for sock in self.sockets.values():
            sock.close()

    async def start(self, id):
        config, registry = self.configs[id], Registry(id, FeedHub(), history=lambda: "0" * 16)
        certificates = self.certificates[id] = Certificates(config, registry.lead)
        raft_config = RaftConfig(
            id, config.zone, Path(config.data_dir), self.peers, self.peers[id], secret=certificates.secret(),
            keeper=certificates.peer, settings=RaftSettings(transfer_s=0.2),
        )  # fmt: skip
        raft = self.rafts[id] = Raft(raft_config, registry, fatal=lambda name, error: pytest.fail(f"{name}: {error}"))
        self.registries[id] = registry
        registry.attach(raft)
        reloaders = [certificates.peer] if certificates.peer else []
        self.rotators[id] = node_rotation.Rotator(raft, registry, certificates, reloaders)
        await raft.start([self.sockets[id].dup()])

    async def stop(self, id):
        await self.rafts.pop(id).stop()
        await self.registries[id].stop()

    async def leader(self):
        return await until(lambda: next((id for id, raft in self.rafts.items() if raft.status().ready), None))

    async def retry(self, attempt):
        async with asyncio.timeout(60):
            while True:
                with contextlib.suppress(NotApplied, node_rotation.OutcomeUnknown):
                    return await attempt(await self.leader())
                await asyncio.sleep(0.02)

    async def step(self, credential, replace=""):
        payload = msgspec.msgpack.encode(StepRequest(credential, replace, "test"))
        response = await self.retry(lambda id: self.rafts[id].request(id, STEP_RPC, payload, 30))
        return msgspec.msgpack.decode(response, type=Progress)

    async def rotate(self, credential, stop_after="done"):
        """Do what the command does, and return the notes. It is interrupted when all nodes reach ``stop_after``."""

        def decide_or_stop(replace, leader, reports, agents):
            # An order can outlive its step, so a look at the files between two steps could miss the phase.
            phases = {report.rotation and report.rotation.phase for report in reports.values()}
            return Step("done") if phases == {stop_after} else decide(replace, leader, reports, agents)

        replace, notes = "", []
        with mock.patch("discovery.base.credentials.rotation_plan.decide", decide_or_stop):
            async with asyncio.timeout(60):
                while True:
                    progress = await self.step(credential, replace)
                    replace, notes = progress.replace, [*notes, *progress.notes]
                    if progress.phase == "done":
                        return notes
                    await asyncio.sleep(0.02 * bool(progress.waiting))

    async def connected(self):
        pairs = list(itertools.permutations(self.rafts, 2))
        await until(lambda: all(other in self.rafts[one].transport._connections for one, other in pairs))

    def in_use(self, credential):
        """Return the ID of the credential, which all running nodes must agree on."""
        (id,) = {self.certificates[node].keyrings[credential].current() for node in self.rafts}
        return id


def three(folder, root=None, **options):
    return Nodes(*(configure(folder, id, root, **options) for id in ("n1", "n2", "n3")))


def secret_file(folder):
    (folder / "secret").write_bytes(OLD_SECRET)
    return folder / "secret"


def verifies(trusted, config):
    """Return whether a client with these CA certificates accepts a node's certificate."""
    client = ssl.create_default_context(cadata=trusted.decode())
    server = server_tls.load_https(server_tls.TlsFiles(config.http.cert, config.http.key, ""), "").server
    try:
        server_tls._handshake(server, client, "localhost")
    except ssl.SSLCertVerificationError:
        return False
    return True


@pytest.mark.parametrize("kind", ["ca", "first secret", "secret without TLS"])
async def test_rotation_survives_a_restart_in_every_phase_and_creates_one_credential(tmp_path, kind):
    credential = "ca" if kind == "ca" else "secret"
    nodes = three(tmp_path, secret_file=secret_file(tmp_path)) if "TLS" in kind else three(tmp_path, new_root())
    async with nodes:
        old, created = nodes.in_use(credential), set()
        for phase in ("accept", "use", "drop"):
            await nodes.rotate(credential, stop_after=phase)
            journals = [certificates.keyrings[credential].journal for certificates in nodes.certificates.values()]
            created |= {journal.material[0] for journal in journals if journal}
            await nodes.stop(leader := await nodes.leader())
            await nodes.start(leader)
            await nodes.connected()
        await nodes.rotate(credential)
        (key,) = created
        assert nodes.in_use(credential) == identify(key) != old
        assert not any(certificates.unfinished_command() for certificates in nodes.certificates.values())
        trail = nodes.registries[await nodes.leader()].store.audit.records(["cluster"])
        assert {(record.action, record.name, record.actor) for record in trail} == {
            (action, credential, "test") for action in ("rotation started", "rotated")
        }
    raft_files = [path for path in tmp_path.glob("n?/**/*") if path.is_file() and "tls" not in path.parts]
    assert raft_files
    assert not any(key.splitlines()[len(key.splitlines()) // 2] in path.read_bytes() for path in raft_files)


async def test_ca_rotation_replaces_keys_and_connections_and_revokes_join_tokens(tmp_path):
    root = new_root()
    async with three(tmp_path, root) as nodes:
        await nodes.connected()
        for name, rule in (("join", join_token.RULES["node"]), ("app", "read")):
            command = PutToken(tokens.generate(name, (rule,))[1])
            await nodes.retry(lambda id, command=command: nodes.registries[id].write(command))
        config = nodes.configs["n2"]
        old_key, connections = Path(config.tls.key).read_bytes(), nodes.rafts["n2"].transport.connections()
        await nodes.rotate("ca", stop_after="accept")
        with pytest.raises(Conflict, match="discovery certs rotate"):
            nodes.certificates[await nodes.leader()].authority.refuse_during_rotation()
        assert "revoked the join tokens" in "".join(await nodes.rotate("ca"))
        assert [token.name for token in nodes.registries[await nodes.leader()].store.tokens()] == ["app"]
        assert not any(connection.is_open for connection in connections)
        assert old_key not in Path(config.tls.key).read_bytes()
        await nodes.rotate("ca")
        published = nodes.certificates["n2"].authority.certificates()
    assert len(trust.certificates(published.trusted)) == 1
    assert root.cert.decode() in published.former
    assert verifies(published.trusted.encode(), config)
    assert verifies(root.cert, config), "a client that missed both rotations"
    forged = configure(tmp_path / "removed", "n1", root)
    assert not verifies(published.trusted.encode(), forged)
    with pytest.raises(server_tls.InvalidCertificate, match="not signed by a CA"):
        server_tls.load(server_tls.TlsFiles(forged.tls.cert, forged.tls.key, config.tls.ca), "n1")


async def test_stopped_node_is_named_and_its_removal_causes_a_second_rotation(tmp_path):
    async with three(tmp_path, secret_file=secret_file(tmp_path)) as nodes:
        await nodes.rotate("secret", stop_after="use")
        await nodes.stop("n3")
        await until(lambda: not any("n3" in raft.transport._connections for raft in nodes.rafts.values()))
        (waiting,) = [item for item in (await nodes.step("secret")).waiting if item.host == "n3"]
        assert "discovery members remove n3" in waiting.remedy
        await nodes.retry(lambda id: nodes.rafts[id].admin.remove("n3"))
        await nodes.rotate("secret")
        assert nodes.in_use("secret") not in map(identify, nodes.certificates["n3"].secrets)
        assert identify(cluster_secret.read(str(tmp_path / "secret"))) == nodes.in_use("secret")


async def test_host_that_connects_in_a_members_name_cannot_open_the_new_key(tmp_path):
    async with three(tmp_path, new_root()) as nodes:
        await nodes.rotate("ca", stop_after="accept")
        giver, other = "n1", nodes.rotators["n2"]
        await until(lambda: nodes.certificates[giver].keyrings["ca"].journal)
        new = nodes.certificates[giver].keyrings["ca"].journal.rotation.new
        assert identify((await other._fetch("ca", new, giver))[0]) == new
        other._private_key = bytes(range(32))  # it has n2's connection, but is not the process at n2's address
        with pytest.raises(Unavailable, match="not sent from the member's address"):
            await other._fetch("ca", new, giver)


async def test_order_of_an_earlier_leader_is_refused(tmp_path):
    async with Nodes(configure(tmp_path, "n1", new_root())) as nodes:
        raft = nodes.rafts[await nodes.leader()]
        order = msgspec.msgpack.encode(node_rotation._Order(raft.status().term - 1, "ca"))
        with pytest.raises(RegistryError, match="leader has changed"):
            await raft.request("n1", "rotation.order", order, 30)


@pytest.mark.parametrize(
    ("credential", "has_root", "message"),
    [("ca", True, "n1 does not have the CA key"), ("secret", False, "n1 has neither a certificate nor a secret")],
)
async def test_node_that_cannot_take_part_is_named(tmp_path, credential, has_root, message):
    async with Nodes(configure(tmp_path, "n1", new_root() if has_root else None, has_ca_key=False)) as nodes:
        with pytest.raises(Conflict, match=message):
            await nodes.rotate(credential)


async def test_read_only_secret_file_is_superseded_until_it_changes(tmp_path):
    file = secret_file(tmp_path)
    (tmp_path / ".secret.n1").mkdir()  # makes the file irreplaceable, even for root
    async with Nodes(configure(tmp_path, "n1", secret_file=file)) as nodes:
        assert f"n1 cannot write {file}" in "".join(await nodes.rotate("secret"))
        await nodes.stop("n1")
        await nodes.start("n1")
        assert nodes.certificates["n1"].secret() not in (None, file.read_bytes())
        for content, expected in ((b"the operator's next secret",) * 2, (b"short", b"the operator's next secret")):
            file.write_bytes(content)
            await nodes.rotators["n1"].reload_secret()
            assert nodes.rafts["n1"].transport._secret == expected


def test_commands_and_sighup_on_a_real_node(tmp_path):
    file = secret_file(tmp_path)
    with running_node(tmp_path, options=["--raft-secret-file", str(file)]) as node:
        eventually(lambda: node.request("GET", "/api/v1/cluster").json()["level"] == feature_levels.LEVEL)
        assert "n1 does not have the CA key" in run_cli("certs", "rotate", "--server", node.url, code=1).stderr
        assert run_cli("secret", "rotate", "--json", "--server", node.url).stdout == '{"rotated": "secret"}\n'
        assert OLD_SECRET not in file.read_bytes()
        assert "cryptography" not in Path(f"/proc/{node.node_process()}/maps").read_text()
        file.write_text("short")
        node.process.send_signal(signal.SIGHUP)
        eventually(lambda: "cannot reload the cluster secret" in node.log(), 60)


class Crash(BaseException):
    pass


@pytest.mark.parametrize("shares_file", [False, True], ids=["key file", "key in the certificate's file"])
def test_files_are_valid_after_a_crash_at_any_write(tmp_path, monkeypatch, shares_file):
    root, write = new_root(), atomic_file.rewrite
    for crash_at in itertools.count():
        config, writes = configure(tmp_path / str(crash_at), "n1", root), itertools.count()
        if shares_file:
            Path(config.tls.cert).write_bytes(Path(config.tls.cert).read_bytes() + Path(config.tls.key).read_bytes())
            config = with_value(with_value(config, "tls.key", config.tls.cert), "http.key", config.tls.cert)

        def replace(file, content, writes=writes, crash_at=crash_at):
            if next(writes) == crash_at:
                raise Crash
            write(file, content)

        monkeypatch.setattr(atomic_file, "rewrite", replace)
        keyring = Certificates(config, None).keyrings["ca"]
        material = keyring.create()
        state = Rotation(1, keyring.current(), identify(material[0]), frozenset())
        with contextlib.suppress(Crash):
            for phase in ("accept", "use", "drop"):
                keyring.enter(state, phase, material if phase == "accept" else ())
            assert crash_at > 10
            return
        server_tls.load(server_tls.TlsFiles(config.tls.cert, config.tls.key, config.tls.ca), "n1")  # as at start-up
        restarted = Certificates(config, None)
        journal = restarted.keyrings["ca"].journal
        is_new = journal is not None and journal.rotation.phase != "accept"
        assert restarted.keyrings["ca"].current() == (state.new if is_new else state.old)
        assert not restarted.renewer.report.error
        assert verifies(root.cert, config)


class Holder:
    """A service with the identity and the CAs that a node gives it now."""

    def __init__(self, nodes, id="n2"):
        authority, (key, csr) = nodes.certificates[id].authority, ca.new_request()
        issuer = authority.issuer()
        chain, _ = authority.sign(issuer, csr, "spiffe://discovery/ns/a/sa/b", "b.a.svc.test", 3600)
        self.version, self.trusted = issuer.version, issuer.trusted
        self.server, self.client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.server.verify_mode = ssl.CERT_REQUIRED
        for context in (self.server, self.client):
            context.load_verify_locations(cadata=issuer.trusted)
            with in_memory((chain + key).encode()) as path:
                context.load_cert_chain(path)

    def can_call(self, other):
        try:
            server_tls._handshake(other.server, self.client, "b.a.svc.test")
        except ssl.SSLError:
            return False
        return True


async def test_services_of_any_phase_of_two_rotations_can_call_each_other(tmp_path):
    async with three(tmp_path, new_root()) as nodes:
        holders = [Holder(nodes)]
        for phase in ("accept", "use", "drop", "done", "done"):
            await nodes.rotate("ca", stop_after=phase)
            holders.append(Holder(nodes))
        await nodes.stop("n3")
        await nodes.start("n3")
        holders.append(Holder(nodes, "n3"))
        assert all(one.can_call(other) for one, other in itertools.product(holders, repeat=2))
        versions = [holder.version for holder in holders]
        assert [versions.index(version) for version in versions] == [0, 1, 2, 2, 2, 5, 5]
        later = time.time() + identity.LIFETIME_S + 1
        nodes.certificates["n1"].use_clock(lambda: later)
        issuer = nodes.certificates["n1"].authority.issuer()
        assert issuer.trusted == issuer.ca, "every certificate of the old CAs has expired"


async def test_distrust_waits_for_services_to_renew_and_ends_trust_in_the_old_ca(tmp_path, monkeypatch):
    async with three(tmp_path, new_root()) as nodes:

        async def distrust(*, force=False):
            payload = msgspec.msgpack.encode(StepRequest("ca", "", "test", force, distrust=True))
            response = await nodes.retry(lambda id: nodes.rafts[id].request(id, STEP_RPC, payload, 30))
            return msgspec.msgpack.decode(response, type=Progress)

        monkeypatch.setattr(identity, "check_interval_s", lambda: 1000)
        old = Holder(nodes)
        await nodes.rotate("ca", stop_after="use")
        await nodes.connected()
        with pytest.raises(Conflict, match="discovery certs rotate"):
            await distrust(force=True)
        await nodes.rotate("ca")
        await nodes.connected()
        renewed = Holder(nodes)
        assert [item.host for item in (await distrust()).waiting] == ["the services"]
        assert old.can_call(Holder(nodes))
        monkeypatch.setattr(identity, "check_interval_s", lambda: 0)
        async with asyncio.timeout(60):
            while (await distrust()).phase != "done":
                await asyncio.sleep(0.02)
        assert "distrusted" in {
            record.action for record in nodes.registries[await nodes.leader()].store.audit.records()
        }
        await nodes.stop("n3")
        await nodes.start("n3")
        for new in (Holder(nodes, id) for id in nodes.rafts):
            assert (new.can_call(renewed), renewed.can_call(new)) == (True, True)
            assert (old.can_call(new), new.can_call(old), new.version == renewed.version) == (False, False, False)
        assert old.trusted in nodes.certificates["n3"].former_authorities(), "clients must still remove it"
