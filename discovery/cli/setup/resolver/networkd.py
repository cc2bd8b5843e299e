"""Read and change the routing domain ``~.`` of a link that systemd-networkd configures.

A drop-in keeps the domain after a reboot, and ``resolvectl`` applies it now. ``networkctl reload`` would remove the
addresses and routes of other programs.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.cli.setup import programs
from discovery.cli.setup.resolver import bus
from discovery.cli.setup.resolver.decision import ALL_NAMES, NetworkFile

DIRECTORY: Final = Path("/etc/systemd/network")
DROP_IN_TEXT: Final = f"[Network]\nDomains={ALL_NAMES}\n"
_DROP_IN_NAME: Final = "discovery.conf"
_OTHER_DIRECTORIES: Final = (Path("/run/systemd/network"), Path("/usr/lib/systemd/network"))
_MANAGER: Final = bus.BusObject(
    "org.freedesktop.network1", "/org/freedesktop/network1", "org.freedesktop.network1.Manager"
)


def source_of(index: int) -> NetworkFile | None:
    """Return the file that configures a link, if there is one."""
    if not programs.succeeds("systemctl", "is-active", "systemd-networkd.service"):
        return None
    [description] = _MANAGER.call("DescribeLink", "i", str(index))
    link = json.loads(description)
    if not link.get("NetworkFile") or link.get("AdministrativeState") == "unmanaged":
        return None

    file = Path(link["NetworkFile"])
    own = drop_in(file.name)
    has_drop_in = own in drop_ins()
    files = [file]
    for directory in (DIRECTORY, *_OTHER_DIRECTORIES):
        files += directory.glob(f"{file.name}.d/*.conf")
    users_files = [each for each in files if each != own or not has_drop_in]
    return NetworkFile(file.name, has_drop_in, any(claims_all(_read(each)) for each in users_files))


def claims_all(text: str) -> bool:
    """Return whether a network file has ``~.`` among its domains."""
    assignments = (line.partition("=") for line in text.splitlines())
    return any(key.strip() == "Domains" and ALL_NAMES in words.split() for key, _, words in assignments)


def drop_in(network_file: str) -> Path:
    """Return the path of the command's drop-in. One in /etc also extends a file that is generated under /run."""
    return DIRECTORY / f"{network_file}.d" / _DROP_IN_NAME


def drop_ins() -> list[Path]:
    """Return the command's drop-ins, also those of links that are gone. A file with other content is the user's."""
    files = sorted(DIRECTORY.glob(f"*.network.d/{_DROP_IN_NAME}"))
    return [file for file in files if _read(file) == DROP_IN_TEXT]


def set_domains(link: str, domains: Sequence[str]) -> None:
    """Give a link these domains until the next reboot."""
    programs.run("resolvectl", "domain", "--", link, *(domains or [""]))  # without an argument, it would only print


def _read(file: Path) -> str:
    try:
        return file.read_text("utf-8", "replace")
    except FileNotFoundError, PermissionError:  # Netplan's files are not readable for every user
        return ""
