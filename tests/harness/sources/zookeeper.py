"""A single ZooKeeper server on loopback, and applications that register there with Curator."""

import contextlib
import socket
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives import serialization
from kazoo.client import KazooClient

from harness.cluster.nodes import HOST, free_port
from harness.cluster.requirements import require, require_tool
from harness.kubernetes.pki import ClusterCa
from harness.waiting import eventually

_JARS: Final = Path("/usr/share/java")
_ANNOUNCER: Final = Path(__file__).with_name("Announcer.java")
_CURATOR_JARS: Final = (
    "curator-client", "curator-framework", "curator-x-discovery", "guava", "jackson-annotations",
    "jackson-core", "jackson-databind", "slf4j-simple", "zookeeper",
)  # fmt: skip


class ZooKeeper:
    """A server that keeps its files in ``folder``. Its second port requires TLS and a certificate of ``ca``."""

    def __init__(self, folder: Path) -> None:
        self._java = require_tool("java", "zookeeper")
        require((_JARS / "zookeeper.jar").exists(), "ZooKeeper: apt-get install zookeeper")
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        self.port, self.tls_port = free_port(), free_port()
        self.address = f"{HOST}:{self.port}"
        self.ca = ClusterCa(folder / "pki")
        cert, key = self.ca.server([], [HOST])
        pem = serialization.load_pem_private_key(key.read_bytes(), None).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        (folder / "server.pem").write_bytes(pem + cert.read_bytes())
        settings = {
            "tickTime": 2000,
            "minSessionTimeout": 1000,
            "forceSync": "no",  # the page cache outlives the process
            "dataDir": folder / "data",
            "clientPortAddress": HOST,
            "clientPort": self.port,
            "admin.enableServer": "false",
            "secureClientPortAddress": HOST,
            "secureClientPort": self.tls_port,
            "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
            "ssl.keyStore.location": folder / "server.pem",
            "ssl.trustStore.location": self.ca.cert,
            "ssl.trustStore.type": "PEM",
        }
        (folder / "zoo.cfg").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))

    def start(self) -> None:
        """Start the server and wait until it serves requests."""
        jars = ":".join(
            str(_JARS / f"{name}.jar") for name in ("zookeeper", "slf4j-simple", "netty-all", "netty-codec")
        )
        command = [
            self._java,
            "-Xmx256m",
            "-Dfile.encoding=UTF-8",  # the server decodes passwords with it
            "-XX:TieredStopAtLevel=1",
            "-XX:+UseSerialGC",
            "-XX:-UsePerfData",
            "-Dznode.container.checkIntervalMs=500",  # how soon it deletes an empty path of Curator
            "-cp",
            jars,
        ]
        command += ["org.apache.zookeeper.server.ZooKeeperServerMain", str(self._folder / "zoo.cfg")]
        with (self._folder / "zookeeper.log").open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={})  # noqa: S603
        eventually(self._is_serving, 90, "ZooKeeper")

    def stop(self) -> None:
        """Kill the server if it is running."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    @contextlib.contextmanager
    def session(self, **options: object) -> Iterator[KazooClient]:
        """Yield a connected client. Its ephemeral znodes disappear at the end of the block."""
        client = KazooClient(self.address, timeout=40, connection_retry={"max_tries": -1, "max_delay": 0.1}, **options)
        client.start(60)
        try:
            yield client
        finally:
            client.stop()
            client.close()

    @contextlib.contextmanager
    def curator(self, service: str, port: int, addresses: Mapping[str, str]) -> Iterator[None]:
        """Keep an instance for each ID and address registered below ``/services`` during the block."""
        require((_JARS / "curator-x-discovery.jar").exists(), "Curator: apt-get install libcurator-discovery-java")
        jars = ":".join(str(_JARS / f"{name}.jar") for name in _CURATOR_JARS)
        command = [
            self._java,
            "-XX:TieredStopAtLevel=1",
            "-cp",
            jars,
            str(_ANNOUNCER),
            self.address,
            service,
            str(port),
        ]
        command += [f"{id}={address}" for id, address in addresses.items()]
        log = self._folder / "curator.log"
        with (
            log.open("ab") as file,
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=file, env={}) as process,  # noqa: S603
        ):
            assert process.stdout is not None
            assert process.stdout.readline() == b"registered\n", log.read_text()[-4000:]
            yield

    def _is_serving(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, (self._folder / "zookeeper.log").read_text()[-4000:]
        with socket.create_connection((HOST, self.port), timeout=2) as connection, connection.makefile("rb") as reply:
            connection.sendall(b"srvr")
            return b"Mode: standalone" in reply.read()
