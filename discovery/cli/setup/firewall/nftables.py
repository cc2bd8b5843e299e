"""The commands for an operator's own nftables ruleset.

A packet must pass every base chain of its hook, so a table of ours could not admit it. Each chain that drops it gets a
rule, which is also appended to the file of nftables.service. Reloading that file would flush the engines' rules.
"""

import glob
import json
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from discovery.cli.setup import programs
from discovery.cli.setup.firewall import nft_rules
from discovery.cli.setup.firewall.nft_rules import Table
from discovery.cli.setup.firewall.traffic import Traffic
from discovery.containers.network.kernel.rules import ALLOWED_MARK

FILES: Final = (Path("/etc/sysconfig/nftables.conf"), Path("/etc/nftables.conf"))  # those of Red Hat and of Debian
COMMENT: Final = "discovery"
_TABLES_OF_PROGRAMS: Final = ("discovery_overlay", "docker-bridges", "firewalld", "netavark")
_CHAINS_OF_IPTABLES: Final = ("INPUT", "FORWARD")
_VERSIONS: Final = {"ip": (4,), "ip6": (6,), "inet": (4, 6)}


@dataclass(frozen=True)
class Nftables:
    """The operator's tables that filter incoming or forwarded packets.

    Args:
        file: the file that loads the ruleset at boot.
        saved: its text, after that of the files that it includes.
    """

    tables: list[Table]
    file: Path
    saved: str

    def missing_commands(self, traffic: Traffic) -> list[str]:
        """Return the commands that admit the traffic, now and after a reload."""
        commands: list[str] = []
        for table in self.tables:
            if traffic.source.version not in _VERSIONS[table.family]:
                continue
            for chain in table.base_chains("forward" if traffic.is_routed else "input"):
                commands += self._missing(traffic, table, chain)
        return commands

    def _missing(self, traffic: Traffic, table: Table, chain: str) -> Iterator[str]:
        if nft_rules.admits(table.without(COMMENT), chain, traffic):
            return
        rule = _rule(traffic)
        statement = shlex.quote(f'insert rule {table.family} {table.name} {chain} {rule} comment "{COMMENT}"')
        is_loaded = nft_rules.admits(table, chain, traffic)
        if not self._declares(table, chain):  # the statement would make the whole file fail
            if not is_loaded:
                yield f"nft {statement}  # also add it to whatever loads this table"
            return
        is_saved = self._has_rule(chain, rule)
        file = shlex.quote(str(self.file))
        if not is_saved and not self.saved.endswith("\n"):
            yield f"echo >>{file}"
        if not is_saved and not is_loaded:
            yield f"echo {statement} | tee -a {file} | nft -f -"
        elif not is_saved:
            yield f"echo {statement} >>{file}"
        elif not is_loaded:
            yield f"nft {statement}"

    def _has_rule(self, chain: str, rule: str) -> bool:
        """Return whether the files have a rule, as a statement of its own or in the block of its chain."""
        text = " ".join(self.saved.split())
        blocks = re.findall(rf"\bchain {re.escape(chain)} ?\{{(.*?)(?=\b(?:chain|table|insert) |$)", text)
        return f" {chain} {rule}" in text or any(rule in block for block in blocks)

    def _declares(self, table: Table, chain: str) -> bool:
        family = "(?:ip +)?" if table.family == "ip" else f"{table.family} +"  # ip is the default
        name = family + re.escape(table.name)
        has_table = re.search(rf"\btable +{name}\s", self.saved)
        has_chain = re.search(rf"\bchain +(?:{name} +)?{re.escape(chain)}\s*\{{", self.saved)
        return bool(has_table and has_chain)


def _rule(traffic: Traffic) -> str:
    """Return the rule as nft lists it, so that it is also found in a file that `nft list ruleset` has written."""
    if traffic.overlay:
        mark = f"{int(ALLOWED_MARK, 16):#010x}"
        return f"meta mark & {mark} == {mark} ct original ip daddr {traffic.overlay} accept"
    if traffic.engine:
        source = f'iifname "{traffic.interface.replace("+", "*")}"'
    else:
        family = "ip" if traffic.source.version == 4 else "ip6"
        is_one_host = traffic.source.num_addresses == 1
        source = f"{family} saddr {traffic.source[0] if is_one_host else traffic.source}"
    header = traffic.protocols[0] if len(traffic.protocols) == 1 else "meta l4proto { tcp, udp } th"
    return f"{source} {header} dport {traffic.port} accept"


def read() -> Nftables | None:
    """Return the operator's ruleset, or ``None`` if there is none. Raises OSError or ValueError."""
    try:
        listing = _list("chains")
    except programs.Failed:  # the host does not use nftables
        return None
    chains = [each["chain"] for each in listing if "chain" in each]
    names = dict.fromkeys((chain["family"], chain["table"]) for chain in chains if _is_operators_filter(chain))
    if not names:
        return None
    tables = [nft_rules.parse(family, name, _list("table", family, name)) for family, name in names]
    file = next((file for file in FILES if file.exists()), FILES[-1])
    return Nftables(tables, file, _read_with_includes(file, set()))


def _list(*what: str) -> list[dict[str, Any]]:
    return list(json.loads(programs.run("nft", "--json", "list", *what))["nftables"])


def _is_operators_filter(chain: dict[str, Any]) -> bool:
    if chain.get("type") != "filter" or chain.get("hook") not in ("input", "forward"):
        return False
    is_of_iptables = chain["family"] != "inet" and chain["name"] in _CHAINS_OF_IPTABLES
    return chain["family"] in _VERSIONS and chain["table"] not in _TABLES_OF_PROGRAMS and not is_of_iptables


def _read_with_includes(file: Path, seen: set[Path]) -> str:
    """Return the text of the files that a file includes, and then its own. Lines with only a comment are empty."""
    if file in seen or not file.is_file():
        return ""
    seen.add(file)
    text = re.sub(r"(?m)^[ \t]*#.*$", " ", file.read_text("utf-8", "replace"))
    included = ""
    for pattern in re.findall(r'(?m)^\s*include\s+"([^"]+)"', text):
        for name in glob.glob(str(Path("/etc", pattern))):  # nft looks for a relative path there
            included += _read_with_includes(Path(name), seen) + "\n"
    return included + text
