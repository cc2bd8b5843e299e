"""Read and change the routing domain ``~.`` of a link that NetworkManager configures.

The saved profile and the running device are changed separately. ``nmcli device reapply`` and ``nmcli device modify``
would remove the addresses and routes of other programs, and the former would apply a user's pending changes too.
"""

from typing import Any, Final

from discovery.cli.setup import programs
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.resolver import bus
from discovery.cli.setup.resolver.decision import ALL_NAMES, Connection

_SERVICE: Final = "org.freedesktop.NetworkManager"
_ROOT: Final = "/org/freedesktop/NetworkManager"
_NO_OBJECT: Final = "/"
_SETTINGS_SIGNATURE: Final = "a{sa{sv}}"
_PRESERVE_EXTERNAL_IP: Final = "1"  # a flag of Reapply since NetworkManager 1.42; earlier ones refuse it
_MADE_BY_NETWORK_MANAGER: Final = 0x2  # NM_SETTINGS_CONNECTION_FLAG_NM_GENERATED; a change saves such a profile
_EXTERNAL: Final = 0x8  # NM_SETTINGS_CONNECTION_FLAG_EXTERNAL; a change would make NetworkManager take the link over
# Each old key repeats a part of the new one, and would win over it.
_OLD_KEYS: Final = {"addresses": "address-data", "routes": "route-data", "dns": "dns-data"}

Settings = dict[str, dict[str, Any]]


def source_of(link: str) -> Connection | None:
    """Return the connection that configures a link, if there is one."""
    if not programs.succeeds("systemctl", "is-active", "NetworkManager.service"):
        return None
    [active] = _device(link).get("ActiveConnection")
    if active == _NO_OBJECT:
        return None
    path, uuid = _object(active, ".Connection.Active").get("Connection", "Uuid")
    profile = _object(path, ".Settings.Connection")
    flags, file = profile.get("Flags", "Filename")
    if flags & _EXTERNAL:
        return None
    [settings] = profile.call("GetSettings")
    is_generated = file.startswith("/run/") and not flags & _MADE_BY_NETWORK_MANAGER
    return Connection(uuid, ALL_NAMES in _domains(settings), is_generated)


def save(uuid: str, *, claims_all: bool) -> None:
    """Add ``~.`` to a profile, or remove it. A profile that was deleted needs nothing."""
    if uuid not in programs.run("nmcli", "--get-values", "UUID", "connection", "show").split():
        return
    [path] = _object(f"{_ROOT}/Settings", ".Settings").call("GetConnectionByUuid", "s", uuid)
    [settings] = _object(path, ".Settings.Connection").call("GetSettings")
    if (ALL_NAMES in _domains(settings)) != claims_all:
        sign = "+" if claims_all else "-"
        programs.run("nmcli", "connection", "modify", "uuid", uuid, f"{sign}{_family(settings)}.dns-search", ALL_NAMES)


def apply(link: str, *, claims_all: bool) -> None:
    """Add ``~.`` to a running device, or remove it, and change nothing else."""
    device = _device(link)
    settings, version = device.call("GetAppliedConnection", "u", "0")
    if (ALL_NAMES in _domains(settings)) == claims_all:
        return
    arguments = bus.bus_arguments(_SETTINGS_SIGNATURE, edited(settings, claims_all=claims_all))
    try:
        device.call("Reapply", f"{_SETTINGS_SIGNATURE}tu", *arguments, str(version), _PRESERVE_EXTERNAL_IP)
    except SetupError as error:
        message = f"NetworkManager did not change {link}, which needs version 1.42 or later: {error}"
        raise SetupError(message, error.hint) from error


def edited(settings: Settings, *, claims_all: bool) -> Settings:
    """Return the settings of a connection with or without ``~.``, in the form for sending them back."""
    result = {name: dict(section) for name, section in settings.items()}
    for section in (result.get("ipv4", {}), result.get("ipv6", {})):
        for old, new in _OLD_KEYS.items():
            if new in section:
                section.pop(old, None)
    domains = [domain for domain in _domains(settings) if domain != ALL_NAMES]
    if claims_all:
        domains.append(ALL_NAMES)
    result[_family(settings)]["dns-search"] = {"type": "as", "data": domains}
    return result


def _family(settings: Settings) -> str:
    """Return the section that gets the domain. A disabled one accepts none."""
    return "ipv6" if _value(settings, "ipv4", "method") == "disabled" else "ipv4"


def _domains(settings: Settings) -> list[str]:
    return list(_value(settings, _family(settings), "dns-search") or ())


def _value(settings: Settings, section: str, key: str) -> Any:
    return settings.get(section, {}).get(key, {}).get("data")


def _device(link: str) -> bus.BusObject:
    [path] = _object(_ROOT, "").call("GetDeviceByIpIface", "s", link)
    return _object(path, ".Device")


def _object(path: str, interface: str) -> bus.BusObject:
    return bus.BusObject(_SERVICE, path, f"{_SERVICE}{interface}")
