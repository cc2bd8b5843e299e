"""A bare OCI runtime, runc or crun, without an engine above it: bundles, hooks, and the container's own network.

::

    with runtime() as runc:                                    # or runtime("crun")
        runc.room.run("ip", "netns", "add", "c1")              # names of the room's own
        web = runc.run("web", *busybox.serving(80), network="c1", hooks={"poststart": [{"path": …, "args": […]}]})
        web.kill(); web.delete()

Debian packages: runc (crun) busybox-static iptables.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from harness.cluster.nodes import eventually
from harness.cluster.requirements import require_tool
from harness.containers import busybox
from harness.containers.sandbox import TIMEOUT_S, Sandbox, open_sandbox, require_sandbox

Hooks = Mapping[str, Sequence[Mapping[str, Any]]]


class Bundle:
    """One container of a runtime, by its id."""

    def __init__(self, owner: Runtime, id: str, folder: Path) -> None:
        self.runtime = owner
        self.id = id
        self.folder = folder

    def state(self) -> dict[str, Any]:
        """What the runtime says: ``status``, ``pid``, ``bundle`` … Raises :class:`OSError` when it is gone."""
        found = json.loads(self.runtime.command("state", self.id))
        assert isinstance(found, dict)
        return found

    @property
    def pid(self) -> int:
        """Of its main process; 0 when it does not run."""
        return int(self.state()["pid"])

    def kill(self) -> int:
        """Kill -9 of its main process from outside, past the runtime; its pid. Returns when it is ``stopped``."""
        pid = self.pid
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: self.state()["status"] == "stopped", TIMEOUT_S, f"{self.id} to be stopped")
        return pid

    def delete(self, force: bool = False) -> None:
        """Let the runtime forget it; ``force`` kills it first."""
        self.runtime.command("delete", *(["--force"] if force else []), self.id)


class Runtime:
    """A runtime in its room. ``program`` is ``runc`` or ``crun``."""

    def __init__(self, place: Sandbox, program: str) -> None:
        self.sandbox = place
        self.program = program

    def command(self, *arguments: str) -> str:
        """Run ``runc ARGUMENTS``; what it printed. Raises :class:`OSError` when it fails."""
        return self.sandbox.run(self.program, "--root", f"{self.sandbox.folder}/state", *arguments)

    def bundle(
        self,
        id: str,
        *line: str,
        network: str | None = None,
        hooks: Hooks | None = None,
        annotations: Mapping[str, str] | None = None,
    ) -> Bundle:
        """Write a bundle, not yet run.

        Args:
            id: of the container.
            line: its command; by default it sleeps.
            network: name of a network namespace of the room; None: a new one without any link.
            hooks: as in ``config.json``: ``{"poststart": [{"path", "args", "env", "timeout"}]}``.
            annotations: of the container, handed to the hooks.
        """
        folder = self.sandbox.folder / "bundles" / id
        busybox.make_rootfs(folder / "rootfs")
        if not (folder / "config.json").exists():
            self.command("spec", "--bundle", str(folder))
        config = json.loads((folder / "config.json").read_text())
        config["process"].update(terminal=False, args=list(line or busybox.SLEEP_COMMAND))
        config["process"].pop("rlimits", None)  # raising them is not allowed everywhere
        config["root"]["readonly"] = False
        config["linux"]["cgroupsPath"] = f"/{self.sandbox.name}/{id}"
        config.update(hooks=dict(hooks or {}), annotations=dict(annotations or {}))
        if network is not None:
            spaces = config["linux"]["namespaces"]
            next(one for one in spaces if one["type"] == "network")["path"] = f"/run/netns/{network}"
        (folder / "config.json").write_text(json.dumps(config))
        return Bundle(self, id, folder)

    def run(self, id: str, *line: str, **settings: Any) -> Bundle:
        """:meth:`bundle` and ``run --detach``. Raises :class:`OSError` when the runtime refuses."""
        made = self.bundle(id, *line, **settings)
        log = made.folder / "output"  # a pipe would keep the runtime's caller waiting for the container's end
        script = 'exec "$@" >"$0" 2>&1 </dev/null'
        start = [
            "sh",
            "-c",
            script,
            str(log),
            self.program,
            "--root",
            f"{self.sandbox.folder}/state",
            "run",
            "--detach",
        ]
        try:
            self.sandbox.run(*start, "--bundle", str(made.folder), id)
        except OSError as error:
            raise OSError(f"{self.program}: {log.read_text()}") from error
        return made


@contextlib.contextmanager
def runtime(program: str = "runc", network: str | None = None) -> Iterator[Runtime]:
    """A runtime in a room that leaves nothing behind; ``network`` as for :func:`harness.containers.engines.docker`."""
    require_sandbox()
    require_tool(program, program)
    require_tool("busybox", "busybox-static")
    with open_sandbox(network) as place:
        if program == "crun":  # it gives up where both versions of control groups are mounted
            with contextlib.suppress(OSError):
                place.run("umount", "/sys/fs/cgroup/unified")
                place.run(
                    "mount", "-t", "tmpfs", "tmpfs", "/sys/fs/cgroup/unified"
                )  # it makes folders there all the same
        yield Runtime(place, program)
