"""Real servers with a small capacity, so that one machine can saturate many of them and still run the cluster."""

import contextlib
import os
import random
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from harness.cluster.requirements import require, require_client, require_tool, require_toolchain
from harness.containers.sandbox import CGROUP_ROOT, TIMEOUT_S
from harness.waiting import eventually

WORKERS: Final = 2
QUICK_S, SLOW_S, SLOW_SHARE = 0.1, 2.0, 0.1
MEAN_WORK_S: Final = SLOW_SHARE * SLOW_S + (1 - SLOW_SHARE) * QUICK_S
RELOAD_S: Final = 1.5  # how long the applications of gunicorn and the JVM take to load
CPU_QUOTA_US, CPU_PERIOD_US = 5_000, 100_000
_AS_NOBODY: Final = "setpriv --reuid=65534 --regid=65534 --clear-groups"  # PostgreSQL refuses to run as root
_WSGI: Final = f"""
import time
time.sleep({RELOAD_S})

def app(environ, start_response):
    time.sleep(float(environ["QUERY_STRING"]))
    start_response("200 OK", [])
    return [b"done"]
"""
_JAVA: Final = """
import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.util.concurrent.*;

public class Busy {
    public static void main(String[] args) throws Exception {
        int workers = Integer.parseInt(args[1]);
        var free = new Semaphore(workers, true);
        var pool = Executors.newFixedThreadPool(workers);
        var server = HttpServer.create(new InetSocketAddress(Integer.parseInt(args[0])), 1024);
        // The accepting thread waits for a free worker, as Tomcat's does at maxConnections.
        server.setExecutor(task -> {
            free.acquireUninterruptibly();
            pool.execute(() -> { try { task.run(); } finally { free.release(); } });
        });
        server.createContext("/", exchange -> {
            sleep(exchange.getRequestURI().getQuery());
            exchange.sendResponseHeaders(200, -1);
            exchange.close();
        });
        sun.misc.Signal.handle(new sun.misc.Signal("HUP"), signal -> {
            free.acquireUninterruptibly(workers);
            System.gc();
            sleep(args[2]);
            free.release(workers);
        });
        server.start();
    }

    static void sleep(String seconds) {
        try {
            Thread.sleep((long) (Double.parseDouble(seconds) * 1000));
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }
}
"""
_NGINX: Final = """
daemon off;
pid {folder}/{port}.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    gzip on;
    gzip_comp_level 9;
    gzip_http_version 1.0;
    server {{ listen {port}; root {folder}; }}
}}
"""


class Server(NamedTuple):
    """A kind of server. Each reloads at SIGHUP.

    Args:
        prepare: fills a folder that only this instance uses, and returns the command that serves a port.
        request: returns what a caller sends, given the seconds of work for a server that is not limited by its CPU.
        success: a part of every good response.
        is_cpu_bound: it needs :func:`cpu_limit`. Otherwise its workers limit it.
    """

    prepare: Callable[[Path, int], str]
    request: Callable[[float], bytes]
    success: bytes
    is_cpu_bound: bool


def _gunicorn(folder: Path, port: int) -> str:
    (folder / "busy.py").write_text(_WSGI)
    return f"{require_client('gunicorn')} --chdir {folder} --workers {WORKERS} --bind 0.0.0.0:{port} busy:app"


def _jvm(folder: Path, port: int) -> str:
    (folder / "Busy.java").write_text(_JAVA)
    java = require_toolchain("java")
    return f"{java} -Xmx64m -XX:TieredStopAtLevel=1 -XX:-UsePerfData {folder}/Busy.java {port} {WORKERS} {RELOAD_S}"


def _nginx(folder: Path, port: int) -> str:
    numbers = random.Random(0)  # noqa: S311
    (folder / "index.html").write_text(" ".join(str(numbers.randrange(1000)) for _ in range(30_000)))
    (folder / "nginx.conf").write_text(_NGINX.format(folder=folder, port=port))
    nginx = require_tool("nginx", "nginx-light")
    return f"sh -c 'mkdir -p /var/lib/nginx; exec {nginx} -e stderr -c {folder}/nginx.conf'"


def _postgresql(folder: Path, port: int) -> str:
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    require(bool(installed), "initdb: apt-get install postgresql")
    programs = installed[-1]
    shutil.chown(folder, 65534)
    initdb = f"{_AS_NOBODY} {programs}/initdb --no-sync --no-locale --auth trust --username postgres {folder}"
    subprocess.run(initdb.split(), cwd=folder, stdout=subprocess.DEVNULL, check=True)  # noqa: S603
    (folder / "pg_hba.conf").write_text("host all all samenet trust\n")
    # It ends with SIGKILL, so keep its shared memory in a namespace and in the folder.
    memory = "-c shared_buffers=16MB -c dynamic_shared_memory_type=mmap"
    return f"unshare --ipc {_AS_NOBODY} {programs}/postgres -D {folder} -p {port} -h 0.0.0.0 -k '' {memory}"


def _http_request(work_s: float) -> bytes:
    return f"GET /?{work_s} HTTP/1.0\r\nAccept-Encoding: gzip\r\n\r\n".encode()


def _sql_request(_work_s: float) -> bytes:
    """Return the messages StartupMessage, Query and Terminate of PostgreSQL's protocol 3.0."""

    def message(kind: bytes, body: bytes) -> bytes:
        return kind + struct.pack("!I", len(body) + 4) + body

    startup = message(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0\0")
    return startup + message(b"Q", b"SELECT count(*) FROM generate_series(1, 10000)\0") + message(b"X", b"")


SERVERS: Final = {
    "gunicorn": Server(_gunicorn, _http_request, b" 200 OK\r\n", is_cpu_bound=False),
    "nginx": Server(_nginx, _http_request, b" 200 OK\r\n", is_cpu_bound=True),
    "JVM": Server(_jvm, _http_request, b" 200 OK\r\n", is_cpu_bound=False),
    "PostgreSQL": Server(_postgresql, _sql_request, b"SELECT 1\0", is_cpu_bound=True),
}


@contextlib.contextmanager
def cpu_limit(name: str) -> Iterator[Callable[[int], None]]:
    """Yield a function that moves a process into a new control group with a CPU quota. The processes must end first."""
    is_v1 = (CGROUP_ROOT / "cpu/cpu.cfs_quota_us").exists()
    group = (CGROUP_ROOT / "cpu" if is_v1 else CGROUP_ROOT) / f"discovery-bench-{os.getpid()}-{name}"

    def add(pid: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))

    def remove() -> bool:
        with contextlib.suppress(OSError):
            group.rmdir()
        return not group.exists()

    group.mkdir()
    try:
        if is_v1:
            (group / "cpu.cfs_period_us").write_text(str(CPU_PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(CPU_QUOTA_US))
        else:
            (group / "cpu.max").write_text(f"{CPU_QUOTA_US} {CPU_PERIOD_US}")
        yield add
    finally:
        eventually(remove, TIMEOUT_S, f"the removal of {group}")
