"""The daemon on this host: change its options, wait for it, and give the host's user a client profile for it."""

import contextlib
import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from discovery.api.schema.responses.agents import Agents, AgentView
from discovery.api.schema.responses.cluster import Cluster, Member
from discovery.api.schema.responses.tokens import NewToken
from discovery.base.access import host_tokens, trust
from discovery.base.access.join_token import JoinToken
from discovery.base.conditions import Condition
from discovery.base.config.loader import load
from discovery.base.config.schema import Config
from discovery.base.credentials import client_tls
from discovery.base.retry import server_list
from discovery.base.system import user_files
from discovery.cli.common.progress import polls
from discovery.cli.setup import remote, runners, toml_edit
from discovery.cli.setup.errors import Refused, SetupError
from discovery.cli.setup.layout import PRIVATE, Layout, make_way, rewrite, write
from discovery.client import known_cluster, profile
from discovery.client.http import API, Client, Unreachable, path
from discovery.client.problem import format_problem
from discovery.client.servers import server_url
from discovery.supervisor.sockets import dialable

POLL_INTERVAL_S: Final = 0.2
PROBE_TIMEOUT_S: Final = 3.0


def set_options(layout: Layout, values: Mapping[str, str | bool | list[str]]) -> None:
    """Write options such as ``dns.listen`` to the configuration. :meth:`LocalDaemon.updated` puts them in effect."""
    before = text = user_files.read_text(layout.config)
    try:
        for name, value in values.items():
            table, _, key = name.rpartition(".")
            text = toml_edit.put(text, table, key, value)
    except ValueError as error:
        raise SetupError(f"{layout.config}: {error}", "add that line yourself, then run this command again") from error
    if text != before:
        layout.restart_marker.touch()  # first, in case the command is interrupted
        rewrite(layout.config, text)


class LocalDaemon:
    """A node or an edge that was set up on this host.

    Args:
        timeout_s: the longest time for each wait.
    """

    def __init__(self, layout: Layout, config: Config, runner: runners.Runner, timeout_s: float) -> None:
        self.layout = layout
        self.config = config
        self.runner = runner
        self.timeout_s = timeout_s
        self.is_edge = bool(config.edge.follow)
        self.token_file = Path(config.edge.token_file) if self.is_edge else layout.operator_token
        self.url = f"{'https' if config.http.cert else 'http'}://{dialable(config.http.listen[-1])}"
        # the clients' file may have followed a rotation that a removed node has missed
        files = filter(None, (str(layout.client_ca), config.tls.ca))
        pems = (pem for file in files for pem in trust.certificates(user_files.read_pem(file)))
        self._context = remote.trusting("\n".join(pems))

    def client(self, token_file: Path | None = None) -> Client:
        """Return a client of this daemon. By default it uses the daemon's own token, which needs no quorum."""
        own = self.token_file if self.is_edge else self.layout.data_dir / "operator-token"
        token = client_tls.read_token(token_file or own, "")
        return Client([self.url], token, tls_context=lambda: self._context)

    def restarted(self) -> LocalDaemon:
        """Restart the daemon, and return it with the configuration that it has read."""
        runner = runners.installed(self.layout, self.is_edge)
        daemon = LocalDaemon(self.layout, load(self.layout.config, {}, {}), runner, self.timeout_s)
        runner.restart()
        daemon.wait_until_listening()
        self.layout.restart_marker.unlink(missing_ok=True)
        return daemon

    def updated(self) -> LocalDaemon:
        """Restart the daemon if this command or an interrupted one has changed its files, and return it."""
        return self.restarted() if self.layout.restart_marker.exists() else self

    def wait(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Return whether a condition became true in time. Raises SetupError if the daemon exits."""
        for _ in polls(timeout_s or self.timeout_s, POLL_INTERVAL_S):
            if condition():
                return True
            self.runner.check()
        return False

    def wait_until_listening(self) -> None:
        """Wait until the API responds."""
        if not self.wait(lambda: self._get("/healthz") is not None):
            raise self._timed_out("did not respond")

    def wait_until_ready(self) -> None:
        """Wait until the daemon serves DNS, reads and writes, and the cluster knows its host."""
        if not self.wait(lambda: self._get("/readyz") is not None):
            raise self._timed_out("did not become ready", self._why_not_ready())
        if self.is_edge and not self.wait(self._is_agent):
            raise self._timed_out("did not register as its host's agent")

    def _why_not_ready(self) -> str:
        """Return the daemon's own reasons, or an empty string if it gives none."""
        with self.client() as client, contextlib.suppress(Unreachable):
            response = client.send("GET", "/readyz", timeout_s=PROBE_TIMEOUT_S)
            if not response.ok:
                return format_problem(response).partition("\n")[0]  # the other lines repeat the reasons
        return ""

    def _is_agent(self) -> bool:
        return b"\ndiscovery_edge_is_agent 1" in (self._get("/metrics") or b"")

    def is_connected(self) -> bool:
        """Return whether the edge follows the cluster and is its host's agent."""
        return self._get("/readyz") is not None and self._is_agent()

    def _timed_out(self, what: str, cause: str = "") -> SetupError:
        message = f"{self.config.id} {what} within {self.timeout_s:g} s"
        if cause:
            message += f": {cause}"
        return self.runner.failure(message)

    def read[Body](self, route: str, type: type[Body]) -> Body | None:
        """Return the daemon's response to a GET, or ``None`` if the request fails."""
        body = self._get(f"{API}{route}")
        return self._decode(body, type) if body else None

    def _decode[Body](self, body: bytes, type: type[Body]) -> Body:
        try:
            return msgspec.json.decode(body, type=type)
        except ValueError as error:
            raise SetupError(f"cannot decode the response of {self.config.id}: {error}") from error

    def votes(self) -> bool:
        """Return whether the node is a voter and knows a leader."""
        cluster = self.read("cluster", Cluster)
        if cluster is None or not cluster.leader:
            return False
        return any(member.id == self.config.id and member.role != "learner" for member in cluster.members)

    def members(self) -> list[Member]:
        """Return the members that the daemon knows."""
        cluster = self.read("cluster", Cluster)
        return cluster.members if cluster else []

    def agents(self) -> list[AgentView]:
        """Return the nodes and edges that the daemon knows."""
        listed = self.read("agents", Agents)
        return listed.agents if listed else []

    def external_urls(self) -> list[str]:
        """Return the external URLs if this is an edge that follows no member. Otherwise return none."""
        entries = server_list.entries(self.members())
        if not self.is_edge or any(url in entries for url in self.config.edge.follow):
            return []
        return server_list.external_urls(entries)

    def conditions(self) -> list[Condition] | None:
        """Return the conditions of this host, or ``None`` if the daemon does not report them."""
        cluster = self.read("cluster", Cluster)
        return cluster.conditions if cluster else None

    def address(self) -> str:
        """Return the address that the running daemon advertises, or an empty string."""
        return str(json.loads(self._get("/v1/agent/self") or "{}").get("Member", {}).get("Addr", ""))

    def _get(self, target: str, token_file: Path | None = None) -> bytes | None:
        with self.client(token_file) as client, contextlib.suppress(Unreachable):
            response = client.send("GET", target, timeout_s=PROBE_TIMEOUT_S)
            return response.body if response.ok else None
        return None

    def ensure_operator_token(self) -> None:
        """Create this host's admin token, unless the token file holds a valid one."""
        if self.token_file.exists() and self._get(f"{API}tokens?limit=1", self.token_file) is not None:
            return
        name = host_tokens.of_node(self.config.id)
        with self.client() as client:
            client.write("DELETE", path("tokens", name))  # an interrupted run may have created it and lost the secret
            response = client.send("POST", f"{API}tokens", json.dumps({"name": name, "allow": ["operate"]}).encode())
        if not response.ok:
            raise SetupError(f"cannot create the token {name}: {format_problem(response)}", "run this command again")
        token = self._decode(response.body, NewToken).token + "\n"
        make_way(self.token_file)
        write(self.token_file, token, PRIVATE)

    def trust_again(self, token: JoinToken) -> str | None:
        """Give an edge the CA that a join token pins, if that cluster accepts the edge's own token. Return the CA.

        This repairs an edge whose CA file no longer verifies the nodes, as after a restore with another CA.
        """
        own = msgspec.structs.replace(token, secret=client_tls.read_token(self.token_file, ""))
        pinned, server = remote.fetch_pinned_ca(token)
        try:
            bundle, members = remote.Remote(own, pinned, server).describe()
        except Refused:
            return None
        known_cluster.update(self.layout.client_ca, members, bundle)
        self._context = remote.trusting(user_files.read_pem(self.layout.client_ca))
        return pinned

    def write_profile(self) -> Path:
        """Write the client profile and return its path.

        This host's existing profile keeps what an operator has added. Any other is kept under another name.
        """
        chosen = os.environ.get(profile.VARIABLE, "").strip()
        file = user_files.expand(chosen) if chosen else self.layout.config_dir / profile.SYSTEM_PATH.name
        try:
            previous: profile.Profile | None = profile.read_as_written(file)
        except profile.InvalidProfile:
            previous = None
        if previous is None or previous.ca_file != self.layout.client_ca:
            make_way(file)
            others = self.external_urls() or [member.http for member in self.members() if member.http]
            servers = [self.url, *others]
        elif server_url(self.url) in previous.servers and previous.token_file and previous.token_file.exists():
            return file
        else:
            servers = [server_url(self.url), *previous.servers]
        profile.write(file, profile.Profile(tuple(dict.fromkeys(servers)), self.layout.client_ca, self.token_file))
        return file
