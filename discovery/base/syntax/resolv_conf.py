"""Parse the resolver configuration of a host or a container. No I/O."""

from collections.abc import Mapping
from typing import Final, NamedTuple

_NDOTS_MAX: Final = 15


class ResolvConf(NamedTuple):
    """The settings that decide where a name is looked up."""

    nameservers: tuple[str, ...]
    search: tuple[str, ...]
    ndots: int


def parse(text: str, environment: Mapping[str, str]) -> ResolvConf:
    """Parse ``resolv.conf`` and the variables that override it, as described in resolv.conf(5)."""
    nameservers: list[str] = []
    search: list[str] = []
    options: list[str] = []
    for line in text.splitlines():
        without_comment = line.partition("#")[0].partition(";")[0]
        words = without_comment.split()
        if not words:
            continue
        keyword, *values = words
        if keyword == "nameserver":
            nameservers += values[:1]
        elif keyword in ("search", "domain"):
            search = values
        elif keyword == "options":
            options += values

    if "LOCALDOMAIN" in environment:
        search = environment["LOCALDOMAIN"].split()
    ndots = 1
    for option in (*options, *environment.get("RES_OPTIONS", "").split()):
        name, _, value = option.partition(":")
        if name == "ndots" and value.isdecimal():
            ndots = min(int(value[:9]), _NDOTS_MAX)  # int() rejects thousands of digits
    return ResolvConf(tuple(nameservers), tuple(domain.lower().removesuffix(".") for domain in search), ndots)
