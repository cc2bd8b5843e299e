"""Follow a packet through the rules of an nftables table, as libnftables-json(5) describes them. No I/O.

A rule that tests anything unknown counts as not matching. At worst, the operator then gets a rule that was not needed.
"""

from collections import defaultdict
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final

from discovery.cli.setup.firewall.traffic import Packet, Traffic, has_address, has_interface
from discovery.containers.network.kernel.rules import ALLOWED_MARK

Json = dict[str, Any]
Fields = dict[str, object]
"""The values of a packet, by the expression that reads each, such as ``tcp dport``."""

_FINAL_VERDICTS: Final = ("accept", "drop", "reject")
_VERDICTS: Final = (*_FINAL_VERDICTS, "return", "jump", "goto")


@dataclass(frozen=True)
class Table:
    """A table with its chains, the rules of each chain, and the elements of its sets and maps."""

    family: str
    name: str
    chains: dict[str, Json]
    rules: dict[str, list[Json]]
    sets: dict[str, list[Any]]

    def base_chains(self, hook: str) -> list[str]:
        """Return the chains that filter at a hook."""
        return [
            name for name, chain in self.chains.items() if (chain.get("type"), chain.get("hook")) == ("filter", hook)
        ]

    def without(self, comment: str) -> Table:
        """Return the table without the rules that have a comment."""
        rules = {name: [rule for rule in rules if rule.get("comment") != comment] for name, rules in self.rules.items()}
        return replace(self, rules=rules)


def parse(family: str, name: str, listing: list[Json]) -> Table:
    """Parse the objects that ``nft --json list table`` prints."""
    chains = {}
    rules = defaultdict(list)
    sets = {}
    for entry in listing:
        [(kind, item)] = entry.items()
        if kind == "chain":
            chains[item["name"]] = item
        elif kind == "rule":
            rules[item["chain"]].append(item)
        elif kind in ("set", "map"):
            sets[f"@{item['name']}"] = item.get("elem", [])
    return Table(family, name, chains, dict(rules), sets)


def admits(table: Table, chain: str, traffic: Traffic) -> bool:
    """Return whether a base chain accepts all packets of the traffic."""
    policy = table.chains[chain].get("policy", "accept")
    verdicts = (_follow(table, chain, _fields(traffic, packet)) or policy for packet in traffic.packets())
    return all(verdict == "accept" for verdict in verdicts)


def _fields(traffic: Traffic, packet: Packet) -> Fields:
    header = "ip" if packet.source.version == 4 else "ip6"
    fields: Fields = {
        "meta iif": traffic.interface,
        "meta iifname": traffic.interface,
        "meta protocol": header,
        "meta nfproto": f"ipv{packet.source.version}",
        "meta l4proto": packet.protocol,
        "meta pkttype": "host",
        "meta mark": int(ALLOWED_MARK, 16) if traffic.overlay else 0,
        "ct state": "new",
        f"{header} saddr": packet.source,
        "ip protocol" if header == "ip" else "ip6 nexthdr": packet.protocol,
        f"{packet.protocol} dport": traffic.port,
        "th dport": traffic.port,
    }
    if traffic.overlay:
        fields["ct original ip daddr"] = traffic.overlay[-1]
    return fields


def _follow(table: Table, chain: str, fields: Fields) -> str:
    """Return a chain's final verdict, or an empty string if the packet returns from it. The kernel refuses loops."""
    for rule in table.rules.get(chain, ()):
        kind, argument = _verdict(table, rule, fields)
        if kind in _FINAL_VERDICTS:
            return kind
        if kind == "return":
            return ""
        if kind in ("jump", "goto"):
            verdict = _follow(table, argument["target"], fields)
            if verdict or kind == "goto":
                return verdict
    return ""


def _verdict(table: Table, rule: Json, fields: Fields) -> tuple[str, Any]:
    """Return the kind and the argument of a rule's verdict. The kind is empty if the next rule decides."""
    for statement in rule["expr"]:
        if not isinstance(statement, dict):  # nft prints text for what its JSON cannot express
            break
        [(kind, argument)] = statement.items()
        if kind in _VERDICTS:
            return kind, argument
        if kind == "vmap":
            return _look_up(table, argument, fields)
        is_below_limit = kind == "limit" and isinstance(argument, dict) and not argument.get("inv")
        is_match = kind == "match" and _matches(table, argument, fields)
        if not (is_match or is_below_limit or kind in ("counter", "log")):
            break
    return "", None


def _look_up(table: Table, vmap: Json, fields: Fields) -> tuple[str, Any]:
    value = _value(vmap["key"], fields)
    data = vmap["data"]
    for key, verdict in table.sets[data] if isinstance(data, str) else data["set"]:
        if _includes(table, key, value):
            [(kind, argument)] = verdict.items()
            return kind, argument
    return "", None


def _matches(table: Table, match: Json, fields: Fields) -> bool:
    value = _value(match["left"], fields)
    if value is None or match["op"] not in ("==", "in", "!="):
        return False
    is_included = _includes(table, match["right"], value)
    return not is_included if match["op"] == "!=" else is_included


def _value(expression: Any, fields: Fields) -> Any:
    """Return the packet's value of an expression, or ``None`` if that is unknown."""
    match expression:
        case {"payload": {"protocol": header, "field": field}}:
            return fields.get(f"{header} {field}")
        case {"meta": {"key": key}}:
            return fields.get(f"meta {key}")
        case {"ct": {"key": key, "dir": direction}}:
            return fields.get(f"ct {direction} {key}")
        case {"ct": {"key": key}}:
            return fields.get(f"ct {key}")
        case {"&": [operand, int(mask)]}:
            value = _value(operand, fields)
            return value & mask if isinstance(value, int) else None
        case {"concat": parts}:
            values = [_value(part, fields) for part in parts]
            return None if None in values else values
    return None


def _includes(table: Table, wanted: Any, value: Any) -> bool:
    """Return whether the right side of a comparison includes a value."""
    is_address = isinstance(value, IPv4Address | IPv6Address)
    match wanted:
        case {"set": [*elements]} | [*elements]:
            return any(_includes(table, element, value) for element in elements)
        case {"set": element} | {"elem": {"val": element}}:
            return _includes(table, element, value)
        case {"concat": parts} if isinstance(value, list):
            return all(_includes(table, part, each) for part, each in zip(parts, value, strict=True))
        case {"prefix": {"addr": address, "len": length}} if is_address:
            return has_address(f"{address}/{length}", value)
        case {"range": [first, last]} if is_address:
            return int(ip_address(first)) <= int(value) <= int(ip_address(last))
        case {"range": [int(first), int(last)]} if isinstance(value, int):
            return first <= value <= last
        case str() if wanted in table.sets:
            return _includes(table, table.sets[wanted], value)
        case str() if is_address:
            return has_address(wanted, value)
        case str() if isinstance(value, str):  # only the name of an interface can have a wildcard
            return has_interface(wanted, value)
    return bool(wanted == value)
