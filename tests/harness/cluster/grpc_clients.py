"""gRPC's clients in Java, Go, Node.js and Python, and a server for them.

The programs are in tests/drills/programs/grpc. Each reads lines of targets, and keeps one channel per target. It calls
the targets in turn, and prints a line with the name of each instance that replied, or else the status code. A target
with the prefix ``wait:`` is called with wait-for-ready.
With ``DISCOVERY_MESH_DIR``, they use xDS credentials.
"""

import contextlib
import os
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import grpc
from google.protobuf.wrappers_pb2 import StringValue

from harness.cluster.cli import run_cli
from harness.cluster.requirements import require_client, require_toolchain
from harness.waiting import eventually

LANGUAGES: Final = ("java", "go", "node", "python")
UNAVAILABLE: Final = "14"
WAIT_S: Final = 20.0


@dataclass
class Client:
    """A running program, and the name of a service that no other test uses."""

    process: subprocess.Popen[str]
    service: str

    def send(self, *targets: str) -> None:
        """Ask for one call to each target."""
        print(*targets, file=self.process.stdin, flush=True)

    def receive(self) -> Counter[str]:
        """Count the results of the calls."""
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, "the client has exited"
        return Counter(line.split())

    def call(self, count: int = 40) -> Counter[str]:
        """Call the service, and count the results."""
        self.send(*[f"xds:///{self.service}"] * count)
        return self.receive()

    def wait_for(self, *results: str) -> None:
        """Wait until the calls have exactly these results."""
        eventually(lambda: set(self.call()) == set(results), WAIT_S, f"the results {results}")


def serve(name: str, address: str) -> tuple[grpc.Server, int]:
    """Start a server that replies with its name, and return it with its port."""
    server = grpc.server(ThreadPoolExecutor(2))
    who = grpc.unary_unary_rpc_method_handler(lambda request, context: StringValue(value=name).SerializeToString())
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("example.Web", {"Who": who})])
    port = server.add_insecure_port(address)
    server.start()
    return server, port


def _command(language: str) -> list[str]:
    if language == "java":
        return [require_toolchain("java"), "-jar", require_client("grpc-client.jar")]
    if language == "python":
        return [require_client(), str(Path(__file__).parents[2] / "drills/programs/grpc/client.py")]
    return [require_client(f"grpc-{language}-client")]


@contextlib.contextmanager
def running_client(
    language: str, folder: Path, *options: str, prefix: Sequence[str] = (), **env: str
) -> Iterator[Client]:
    """Run a program with the bootstrap file for these options. ``prefix`` precedes its command line."""
    folder.mkdir(exist_ok=True)
    (folder / "xds.json").write_text(run_cli("xds", "bootstrap", "--grpc", *options).stdout)
    env |= {"PATH": os.environ["PATH"], "GRPC_XDS_BOOTSTRAP": str(folder / "xds.json")}
    with (
        (folder / "client.log").open("w") as log,
        subprocess.Popen(  # noqa: S603
            [*prefix, *_command(language)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            env=env,
            text=True,
        ) as process,
    ):
        try:
            yield Client(process, f"rpc-{process.pid}")
        finally:
            process.kill()
