"""The name server of a host's containers: choose it, print the engines' settings, and check what is in effect.

Docker's setting also has the key that the overlay needs, so that one restart of Docker applies both.
"""

import contextlib
import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from discovery.base.conditions import Condition
from discovery.base.config.addresses import WILDCARDS, is_loopback, listen_address
from discovery.base.config.schema import Config
from discovery.base.config.upstreams import DNS_PORT
from discovery.base.naming.private_names import SHORT_NAMES_DOMAIN
from discovery.base.syntax import resolv_conf
from discovery.base.system import host, user_files
from discovery.base.system.user_files import InvalidFile
from discovery.base.text import brief
from discovery.cli.setup import toml_edit
from discovery.containers.model import project_names, releases
from discovery.containers.model.container import Container
from discovery.containers.model.releases import Feature, Release
from discovery.containers.network.kernel.rules import ALLOWED_MARK

DOCKER_FILE: Final = Path("/etc/docker/daemon.json")
DOCKER_PID_FILE: Final = Path("/run/docker.pid")
PODMAN_FILE: Final = Path("/etc/containers/containers.conf.d/discovery.conf")
RESOLVED_FILE: Final = Path("/run/systemd/resolve/resolv.conf")
SEARCH_CHARS_MAX: Final = 200  # musl ignores a line of over 254 characters, and the engine's domains come first
# The queries of a restart wait for the next daemon. By default, musl gives up after 5 s.
OPTIONS: Final = ["timeout:15", "attempts:4"]
COMMAND: Final = "discovery setup-engine"
_REMEDY: Final = f"run `{COMMAND}` as root on that host"
_RESOLVED_STUB: Final = "127.0.0.53"
_LABEL: Final = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"
_DOMAIN: Final = re.compile(rf"(?=.*[a-z]){_LABEL}(\.{_LABEL})*")  # Docker does not start with any other
_MARK_KEY: Final = "bridge-accept-fwmark"
_MARK: Final = f"{ALLOWED_MARK}/{ALLOWED_MARK}"
_NEXT_STEP: Final = """\
NEXT STEP: to {purpose}, run:

    {command}

"""
_DOCKER_COMMAND: Final = f"""{_NEXT_STEP}\
It adds these keys to {{file}}, and restarts Docker. If containers are running, it asks first:
  {{keys}}"""
_DOCKER_SETTING: Final = """\
To {purpose}, add these keys to Docker's configuration file.
Then restart Docker, which stops the running containers:
  {keys}"""
_PODMAN_COMMAND: Final = f"""{_NEXT_STEP}\
It puts this in {{file}}:
  [containers]
  {{keys}}"""
_PODMAN_SETTING: Final = """\
To {purpose}, put this in {file}:
  [containers]
  {keys}"""
_PODMAN_OPTIONS: Final = """\
{release} has no setting for all containers that keeps the names of a network working.
That needs {requirement}. To make one container resolve names through this host, add these options
to `podman run`. That container then cannot resolve the names of its own network:
  {options}"""


@dataclass(frozen=True)
class Docker:
    """How Docker's containers get their name servers, and the calls of the overlay."""

    release: Release
    has_overlay: bool = False

    name = "Docker"
    own_domains = ()
    servers_key = "dns"
    search_key = "dns-search"
    options_key = "dns-opts"
    has_setting = True

    @property
    def file(self) -> Path:
        """The file that gets the setting."""
        return DOCKER_FILE

    def file_of(self, key: str) -> Path:
        """Return the file that sets a key."""
        return DOCKER_FILE

    def keys(self, servers: Sequence[str], zone: str, domains: Sequence[str] = ()) -> dict[str, Any]:
        """Return the setting. Without a name server, it has only what the overlay needs."""
        keys = _dns_keys(self, servers, zone, domains)
        if self._needs_mark:
            keys[_MARK_KEY] = _MARK
        return keys

    def setting(self, servers: Sequence[str], zone: str, domains: Sequence[str] = (), command: str = "") -> str:
        """Return the instructions for :meth:`keys`, with the command that applies them if there is one."""
        keys = self.keys(servers, zone, domains)
        purposes = {self.servers_key: "resolve names through this host", _MARK_KEY: "accept the overlay's calls"}
        purpose = "make containers " + " and ".join(text for key, text in purposes.items() if key in keys)
        template = _DOCKER_COMMAND if command else _DOCKER_SETTING
        return (
            template.format(purpose=purpose, command=command, file=DOCKER_FILE, keys=json.dumps(keys)) if keys else ""
        )

    def obstacle(self) -> str:
        """Return why a command cannot apply the setting, or an empty string."""
        if not DOCKER_PID_FILE.exists():
            return "it keeps its files in an unknown place, as the snap does"
        return "its command line has --dns or --config-file" if _has_docker_flag("--dns") else ""

    def current(self) -> dict[str, Any]:
        """Return the keys that the engine has. Raises InvalidFile."""
        return _read_docker_keys()

    def edited(self, changes: Mapping[str, Any]) -> str:
        """Return the text of :attr:`file` with other values. Raises InvalidFile."""
        return json.dumps(_read_docker_keys() | dict(changes), indent=2) + "\n"

    def has_newer_file(self) -> bool:
        """Return whether the file has changed since Docker started."""
        return DOCKER_FILE.stat().st_mtime > DOCKER_PID_FILE.stat().st_mtime

    @property
    def _needs_mark(self) -> bool:
        drops_calls = self.has_overlay and self.release.supports(Feature.NEEDS_ACCEPT_MARK)
        return drops_calls and not _has_docker_flag(f"--{_MARK_KEY}")

    def harm(self, server: str, containers: Sequence[Container]) -> Condition | None:
        """Return which calls fail because of the setting. Raises OSError or ValueError."""
        if not self._needs_mark or not DOCKER_PID_FILE.exists() or _read_docker_keys().get(_MARK_KEY) == _MARK:
            return None
        what = f"runs {self.release}, which drops the overlay's calls to its containers without {_MARK_KEY}"
        remedy = f'{_REMEDY}, which adds "{_MARK_KEY}": "{_MARK}" to {DOCKER_FILE} and restarts Docker'
        return Condition("overlay", what, remedy)

    def flaw(self, server: str) -> str:
        """Return what is wrong with the name servers' setting, or an empty string. Raises OSError or ValueError."""
        keys = _read_docker_keys()
        if server not in _list_at(keys, "dns"):
            return f"{DOCKER_FILE} does not have {server} in dns"
        return _search_flaw("dns-search", _list_at(keys, "dns-search"))


@dataclass(frozen=True)
class Podman:
    """How Podman's containers get their name servers."""

    release: Release

    name = "Podman"
    own_domains = ("dns.podman",)  # of the containers on a network; `dns_searches` would replace it
    servers_key = "dns_servers"
    search_key = "dns_searches"
    options_key = "dns_options"

    @property
    def has_setting(self) -> bool:
        """Whether this version can give all its containers name servers."""
        return self.release.supports(Feature.DNS_SETTING)

    @property
    def file(self) -> Path:
        """The file that gets the setting."""
        return PODMAN_FILE

    def file_of(self, key: str) -> Path:
        """Return the file that sets a key. Raises InvalidFile."""
        return _podman_value(key)[0]

    def keys(self, servers: Sequence[str], zone: str, domains: Sequence[str] = ()) -> dict[str, Any]:
        """Return the setting, which is empty without a name server."""
        return _dns_keys(self, servers, zone, domains)

    def setting(self, servers: Sequence[str], zone: str, domains: Sequence[str] = (), command: str = "") -> str:
        """Return the instructions for :meth:`keys`, with the command that applies them if there is one."""
        if not servers:
            return ""
        if not self.has_setting:
            return self._options_of_one_container(servers, [*search_list(zone), *domains])
        lines = [f"{key} = {json.dumps(value)}" for key, value in self.keys(servers, zone, domains).items()]
        purpose = "make new containers resolve names through this host"
        template = _PODMAN_COMMAND if command else _PODMAN_SETTING
        return template.format(purpose=purpose, command=command, file=PODMAN_FILE, keys="\n  ".join(lines))

    def obstacle(self) -> str:
        """Return why a command cannot apply the setting, or an empty string."""
        return "" if self.has_setting else "its version has no safe setting"

    def current(self) -> dict[str, Any]:
        """Return the keys that the engine has. Raises InvalidFile."""
        return {key: _podman_value(key)[1] for key in (self.servers_key, self.search_key, self.options_key)}

    def edited(self, changes: Mapping[str, Any]) -> str:
        """Return the text of :attr:`file` with other values. Raises InvalidFile."""
        text = _read(PODMAN_FILE)
        for key, value in changes.items():
            other = self.file_of(key)
            if other.parent == PODMAN_FILE.parent and other.name > PODMAN_FILE.name:
                raise InvalidFile(other, f"sets {key}, and would override {PODMAN_FILE.name}; remove that key")
            try:
                text = toml_edit.put(text, "containers", key, value)
            except ValueError as error:
                raise InvalidFile(PODMAN_FILE, str(error)) from error
        return text.lstrip("\n")

    def _options_of_one_container(self, servers: Sequence[str], domains: Sequence[str]) -> str:
        options = [f"--dns={server}" for server in servers]
        options += [f"--dns-search={domain}" for domain in domains]
        options += [f"--dns-opt={option}" for option in OPTIONS]
        requirement = releases.requirement("Podman", Feature.DNS_SETTING)
        return _PODMAN_OPTIONS.format(release=self.release, requirement=requirement, options=shlex.join(options))

    def harm(self, server: str, containers: Sequence[Container]) -> Condition | None:
        """Return which calls fail because of the setting. Raises OSError or ValueError."""
        if self.release.supports(Feature.DNS_SETTING):
            return None
        file, servers = _podman_value("dns_servers")
        if server not in servers:
            return None
        what = f"has dns_servers in {file}, so with {self.release} the names of a network's containers do not resolve"
        remedy = (
            "remove dns_servers, dns_searches and dns_options from that file, and restart the containers. Repeat "
            "`init` or `join` for the options of a container that calls services"
        )
        is_in_effect = any(map(project_names.is_on_network_with_names, containers))
        return Condition("container_dns", what, remedy, "problem" if is_in_effect else "advice")

    def flaw(self, server: str) -> str:
        """Return what is wrong with the name servers' setting, or an empty string. Raises OSError or ValueError."""
        _, servers = _podman_value("dns_servers")
        _, searches = _podman_value("dns_searches")
        if server not in servers:
            return f"{PODMAN_FILE} does not have {server} in dns_servers"
        if searches and searches[0] not in self.own_domains:
            return f"dns_searches does not start with {self.own_domains[0]}, so services hide a network's own names"
        return _search_flaw("dns_searches", searches)


Engine = Docker | Podman


def search_list(zone: str) -> list[str]:
    """Return the domains that complete ``web`` and ``web.shop`` in containers."""
    return [SHORT_NAMES_DOMAIN, f"svc.{zone}"]


def _dns_keys(engine: Engine, servers: Sequence[str], zone: str, domains: Sequence[str]) -> dict[str, Any]:
    """Return the keys for DNS. ``domains`` follow the cluster's, so that no outside name hides a service."""
    if not servers:
        return {}
    return {
        engine.servers_key: list(servers),
        engine.search_key: [*engine.own_domains, *search_list(zone), *domains],
        engine.options_key: OPTIONS,
    }


def host_resolver() -> resolv_conf.ResolvConf:
    """Return what the engines give their containers without the setting."""
    conf = resolv_conf.parse("", {})
    with contextlib.suppress(InvalidFile):
        conf = resolv_conf.parse(user_files.read_text(host.RESOLVER_FILE, errors="replace"), {})
        if conf.nameservers == (_RESOLVED_STUB,):  # the engines then read this file, and a static stub has no domains
            search = resolv_conf.parse(user_files.read_text(RESOLVED_FILE, errors="replace"), {}).search
            conf = conf._replace(search=(*conf.search, *search))
    return conf


def outside_domains(domains: Iterable[object], zone: str) -> tuple[list[str], list[str]]:
    """Return the search domains that can follow the cluster's, and those that cannot. The cluster's are in neither."""
    ours = {"", *Podman.own_domains, *search_list(zone)}
    kept: list[str] = []
    lost: list[str] = []
    for domain in dict.fromkeys(each.lower().removesuffix(".") for each in domains if isinstance(each, str)):
        if domain in ours or domain.startswith("default.svc."):  # `setup-resolver` gives that to the host
            continue
        if _DOMAIN.fullmatch(domain) and len(" ".join([f"svc.{zone}", *kept, domain])) <= SEARCH_CHARS_MAX:
            kept.append(domain)
        else:
            lost.append(domain)
    return kept, lost


def _search_flaw(key: str, domains: Sequence[object]) -> str:
    for domain in map(str, domains):
        if domain.startswith("default.svc."):
            effect = "so services answer for a project's stopped containers"
            return f"{key} has {domain} in place of {SHORT_NAMES_DOMAIN}, {effect}"
    return ""


def _has_docker_flag(prefix: str) -> bool:
    """Return whether Docker's command line has a setting, or names another file. Then the usual file says nothing."""
    pid = _read(DOCKER_PID_FILE).strip()
    command_line = Path("/proc", pid, "cmdline")
    if not pid or not command_line.exists():
        return False
    arguments = command_line.read_text(errors="replace").split("\0")  # not a user's file: it has null characters
    return any(argument.startswith((prefix, "--config-file")) for argument in arguments)


def _read_docker_keys() -> dict[str, Any]:
    """Return the keys of Docker's file. Raises InvalidFile, also if writing them again would lose something."""
    text = _read(DOCKER_FILE)
    try:
        keys = json.loads(text, object_pairs_hook=_without_duplicates) if text.strip() else {}
        json.dumps(keys, indent=2, allow_nan=False)
    except json.JSONDecodeError as error:
        raise InvalidFile(DOCKER_FILE, f"is not valid JSON: {error.msg}", error.lineno) from None
    except (ValueError, RecursionError) as error:
        raise InvalidFile(DOCKER_FILE, f"is not valid JSON: {error}") from None
    if not isinstance(keys, dict):
        raise InvalidFile(DOCKER_FILE, "must be a JSON object")
    return keys


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    keys: dict[str, Any] = {}
    for key, value in pairs:
        if key in keys:
            raise ValueError(f"the key {key!r} appears twice")
        keys[key] = value
    return keys


def _podman_value(key: str) -> tuple[Path, list[Any]]:
    """Return a list under ``[containers]``, and the file that sets it. The last file with the key counts."""
    directory = PODMAN_FILE.parent
    files = [directory.with_suffix(""), *sorted(directory.glob("*.conf"))]
    for file in reversed(files):
        table = user_files.parse_toml(_read(file), file).get("containers", {})
        if not isinstance(table, dict) or not isinstance(table.get(key, []), list):
            raise InvalidFile(file, f"must have [containers] as a table, and {key} as a list")
        if key in table:
            return file, table[key]
    return PODMAN_FILE, []


def _read(file: Path) -> str:
    if not file.exists():
        return ""
    if not file.is_file():  # a pipe would block
        raise InvalidFile(file, "must be a regular file")
    return user_files.read_text(file)


def _list_at(table: Mapping[str, Any], key: str) -> list[Any]:
    value = table.get(key)
    return value if isinstance(value, list) else []


def engine_of(release: Release, config: Config) -> Engine:
    """Return the settings of a release on a host with this configuration."""
    if release.product == "Podman":
        return Podman(release)
    return Docker(release, has_overlay=bool(config.containers.overlay))


def own(config: Config, address: str) -> str:
    """Return the address at which containers reach the daemon's DNS, or an empty string. They use only port 53."""
    listeners = filter(None, (listen_address(text) for text in config.dns.listen if not is_loopback(text)))
    for ip, port in listeners:
        if port == DNS_PORT:
            return address if ip in WILDCARDS else ip
    return ""


def advice(engine: Engine, server: str, containers: Sequence[Container] = ()) -> Iterator[Condition]:
    """Yield what an engine's setting lacks, as far as this user can see.

    Args:
        server: the daemon's address for containers, or an empty string if it serves them no DNS.
        containers: those that are running.
    """
    with contextlib.suppress(OSError, ValueError):  # the engine itself reports an invalid file
        if harm := engine.harm(server, containers):
            yield harm
        if not server or engine.obstacle():  # the usual files then say nothing
            return
        if flaw := engine.flaw(server):
            what = f"lacks the name server setting for {engine.name}'s containers: {flaw}"
            remedy = f"{_REMEDY}; see docs/guides/containers.md#set-up-a-host"
            yield Condition("container_dns", what, remedy, "advice")
        elif others := [str(each) for each in engine.current()[engine.servers_key] if each != server]:
            what = (
                f"gives {engine.name}'s containers a second name server, {brief(others)}, "
                "whose answers can be wrong for them"
            )
            remedy = (
                f"run `{COMMAND} --replace` as root on that host. Without the container network, first run "
                "`discovery overlay add`, or its containers will resolve no name while its daemon is stopped"
            )
            yield Condition("container_dns", what, remedy, "advice")
