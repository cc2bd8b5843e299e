"""Call systemd's services and NetworkManager through ``busctl``, which prints JSON."""

import json
from dataclasses import dataclass
from typing import Any, Final

from discovery.cli.setup import programs

_BUSCTL: Final = ("busctl", "--json=short", "--auto-start=no", "--")  # a question must not start a link manager


@dataclass(frozen=True)
class BusObject:
    """One interface of an object on the system's D-Bus. Its methods raise SetupError."""

    service: str
    path: str
    interface: str

    def get(self, *properties: str) -> list[Any]:
        """Return the values of some properties."""
        return [json.loads(line)["data"] for line in self._run("get-property", *properties).splitlines()]

    def call(self, method: str, *arguments: str) -> list[Any]:
        """Return the results of a method. The first argument is the signature of the others."""
        printed = self._run("call", method, *arguments)
        return list(json.loads(printed)["data"]) if printed else []

    def _run(self, verb: str, *arguments: str) -> str:
        return programs.run(*_BUSCTL, verb, self.service, self.path, self.interface, *arguments)


def bus_arguments(signature: str, value: Any) -> list[str]:
    """Return the arguments by which ``busctl`` sends a value that it has printed. Structs are not supported."""
    if signature == "v":
        return [value["type"], *bus_arguments(value["type"], value["data"])]
    if signature.startswith("a{"):
        words = [str(len(value))]
        for key, item in value.items():
            words += [key, *bus_arguments(signature[3:-1], item)]
        return words
    if signature.startswith("a"):
        return [str(len(value)), *(word for item in value for word in bus_arguments(signature[1:], item))]
    return [value if isinstance(value, str) else json.dumps(value)]
