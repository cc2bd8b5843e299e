"""Run a reflector in the test's process and record what it delivers."""

import contextlib
from collections.abc import Iterator, Sequence

from discovery.base.kubernetes.transport import ApiConfig
from discovery.integrations.syncs.kubernetes.objects import Object, ReflectorStatus, Resource
from discovery.integrations.syncs.kubernetes.reflector import Reflector
from harness.waiting import eventually

WAIT_S = 60.0


class Mirror:
    """A reflector of Services together with its sink.

    Attributes:
        objects: the current Services by name.
        messages: the lines that the reflector has logged.
    """

    def __init__(self, config: ApiConfig, namespace: str = "", selector: str = "") -> None:
        self.objects: dict[str, Object] = {}
        self.messages: list[str] = []
        self.reflector = Reflector(
            config, "services", self, self.messages.append, namespace=namespace, selector=selector
        )

    @property
    def status(self) -> ReflectorStatus:
        """The status of the reflector."""
        return self.reflector.status

    def replace(self, resource: Resource, scope: str, objects: Sequence[Object]) -> None:
        self.objects = {obj.metadata.name: obj for obj in objects}

    def put(self, obj: Object) -> None:
        self.objects[obj.metadata.name] = obj

    def delete(self, obj: Object) -> None:
        self.objects.pop(obj.metadata.name, None)

    def wait_for(self, *names: str) -> None:
        """Wait until the reflector is connected and has exactly these Services."""
        try:
            eventually(lambda: self.status.connected and set(self.objects) == set(names), WAIT_S, f"Services {names}")
        except TimeoutError as error:
            raise TimeoutError(f"{error}; it has {list(self.objects)} and logged {self.messages}") from None

    def wait_for_log(self, text: str) -> None:
        """Wait until a logged line contains ``text``."""
        try:
            eventually(lambda: any(text in line for line in self.messages), WAIT_S, f"{text!r} in the log")
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {self.messages}") from None


@contextlib.contextmanager
def running_mirror(config: ApiConfig, namespace: str = "", selector: str = "") -> Iterator[Mirror]:
    """Run a mirror for the duration of the block. Its thread ends with its next event or failure."""
    mirror = Mirror(config, namespace, selector)
    mirror.reflector.start()
    try:
        yield mirror
    finally:
        mirror.reflector.stop()
