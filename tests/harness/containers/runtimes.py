"""A bare OCI runtime (runc or crun) without an engine: bundles, hooks and network namespaces.

::

    with runtime() as runc:                                    # or runtime("crun")
        runc.sandbox.run("ip", "netns", "add", "c1")           # the name is private to the sandbox
        web = runc.run("web", network="c1", hooks={"poststart": [{"path": …, "args": […]}]})
        web.kill(); web.delete()

Debian packages: runc (crun) busybox-static iptables.
"""

import contextlib
import json
import os
import signal
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from harness.cluster.requirements import require_tool
from harness.containers import busybox
from harness.containers.sandbox import TIMEOUT_S, Sandbox, open_sandbox, require_sandbox
from harness.waiting import eventually

Hooks = Mapping[str, Sequence[Mapping[str, Any]]]


class Bundle:
    """A container of a bare runtime, identified by its id."""

    def __init__(self, runtime: Runtime, id: str, folder: Path) -> None:
        self.runtime = runtime
        self.id = id
        self.folder = folder

    def state(self) -> dict[str, Any]:
        """Return the runtime's state of the container. Raises :class:`OSError` if it does not exist."""
        state = json.loads(self.runtime.command("state", self.id))
        assert isinstance(state, dict)
        return state

    @property
    def pid(self) -> int:
        """The pid of the main process, or 0 if it is not running."""
        return int(self.state()["pid"])

    def kill(self) -> int:
        """Kill the main process directly, wait until the container is ``stopped``, and return the pid."""
        pid = self.pid
        if not pid:  # pid 0 would signal this process group
            raise ProcessLookupError(f"{self.id} is not running")
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: self.state()["status"] == "stopped", TIMEOUT_S, f"{self.id} to be stopped")
        return pid

    def delete(self, force: bool = False) -> None:
        """Delete the container. ``force`` kills it first."""
        self.runtime.command("delete", *(["--force"] if force else []), self.id)


class Runtime:
    """A runtime in a sandbox. ``program`` is ``runc`` or ``crun``."""

    def __init__(self, sandbox: Sandbox, program: str) -> None:
        self.sandbox = sandbox
        self.program = program

    def command(self, *arguments: str) -> str:
        """Run the runtime with these arguments and return its output. Raises :class:`OSError` if it fails."""
        return self.sandbox.run(self.program, "--root", f"{self.sandbox.folder}/state", *arguments)

    def bundle(
        self,
        id: str,
        *command: str,
        network: str | None = None,
        hooks: Hooks | None = None,
        annotations: Mapping[str, str] | None = None,
    ) -> Bundle:
        """Write a bundle without running it.

        Args:
            id: the container id.
            command: the container's command. By default it sleeps.
            network: the name of a network namespace in the sandbox; None creates one without links.
            hooks: as in ``config.json``: ``{"poststart": [{"path", "args", "env", "timeout"}]}``.
            annotations: the container's annotations, which the hooks receive.
        """
        folder = self.sandbox.folder / "bundles" / id
        busybox.make_rootfs(folder / "rootfs")
        if not (folder / "config.json").exists():
            self.command("spec", "--bundle", str(folder))
        config = json.loads((folder / "config.json").read_text())
        config["process"].update(terminal=False, args=list(command or busybox.SLEEP_COMMAND))
        config["process"].pop("rlimits", None)  # some environments do not allow raising them
        config["root"]["readonly"] = False
        config["linux"]["cgroupsPath"] = f"/{self.sandbox.name}/{id}"
        config.update(hooks=dict(hooks or {}), annotations=dict(annotations or {}))
        if network is not None:
            namespaces = config["linux"]["namespaces"]
            next(entry for entry in namespaces if entry["type"] == "network")["path"] = f"/run/netns/{network}"
        (folder / "config.json").write_text(json.dumps(config))
        return Bundle(self, id, folder)

    def run(self, id: str, *command: str, **settings: Any) -> Bundle:
        """Write a bundle and run it detached. Raises :class:`OSError` if the runtime fails."""
        bundle = self.bundle(id, *command, **settings)
        log = bundle.folder / "output"  # with a pipe, the caller would block until the container exits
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
            self.sandbox.run(*start, "--bundle", str(bundle.folder), id)
        except OSError as error:
            raise OSError(f"{self.program}: {log.read_text()}") from error
        return bundle


@contextlib.contextmanager
def runtime(program: str = "runc", network: str | None = None) -> Iterator[Runtime]:
    """Yield a sandboxed runtime and clean up on exit. ``network``: see :func:`harness.containers.engines.docker`."""
    require_sandbox()
    require_tool(program, program)
    require_tool("busybox", "busybox-static")
    with open_sandbox(network) as sandbox:
        if program == "crun":  # crun fails if both cgroup versions are mounted
            with contextlib.suppress(OSError):
                sandbox.run("umount", "/sys/fs/cgroup/unified")
                sandbox.run(
                    "mount", "-t", "tmpfs", "tmpfs", "/sys/fs/cgroup/unified"
                )  # it makes folders there all the same
        yield Runtime(sandbox, program)
