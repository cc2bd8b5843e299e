"""Images for hosts that boot, and calls by name that show which container answers. Nothing is downloaded.

The images are made from the files of the layers ``workloads``, ``callers``, ``postgres`` and ``clustered``. Each has
busybox and the program of ``identity.c``.
"""

import contextlib
import functools
import shlex
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple

from harness.cluster.debian_hosts import LAYERS, TIMEOUT_S, Host
from harness.cluster.requirements import CLIENTS, require
from harness.waiting import eventually

MUSL: Final = "identity-musl"
"""Answers HTTP and UDP on its exposed port 80 with ``$IDENTITY``, or else its host name. Resolves as Alpine does."""
GLIBC: Final = "identity-glibc"
"""The same with Debian's C library."""
NGINX: Final = "nginx"
"""Debian's nginx, which exposes port 80 and reads /etc/nginx/conf.d/*.conf."""
REDIS: Final = "redis"
"""Debian's redis-server and redis-cli. It exposes port 6379."""
POSTGRES: Final = "postgres"
"""Debian's PostgreSQL on its exposed port 5432. It trusts callers from ``$TRUSTED``, or else all.

Its data is in /data, and its ``cluster_name`` is ``$IDENTITY``. With ``$PRIMARY``, it starts as a standby of that.
"""
ETCD: Final = "etcd"
"""Debian's etcd and etcdctl. It exposes ports 2379 and 2380, and its settings are the variables ``ETCD_*``."""
PATRONI: Final = "patroni"
"""Debian's Patroni and PostgreSQL. It exposes ports 5432 and 8008, reads /etc/patroni.yml, and may write to /data."""
APP: Final = "app"
"""Debian's psql and redis-cli. It exposes no port."""
REPLICA: Final = "replica"
"""Answers HTTP and UDP on port 80, and gRPC on port 9000, with ``$IDENTITY``. It stops gracefully."""
CALLERS: Final = "callers"
"""Debian's nginx, HAProxy and Java, and the programs that :mod:`harness.containers.callers` runs."""
FAILURES_SHOWN: Final = 5
ERROR: Final = "error: "
"""The start of the result of each failed call."""
NO_ADDRESS: Final = f"{ERROR}no address"

Protocol = Literal["http", "udp", "lookup"]


class _Recipe(NamedTuple):
    compiler: str
    script: str
    exposed: str
    command: str
    layers: tuple[str, ...] = ("workloads", "debian")
    inputs: tuple[Path, ...] = ()  # the script finds them in /tmp


_SERVE: Final = 'identity serve "${IDENTITY:-$(hostname)}" ${PORTS:-80}'
_ADD_NGINX: Final = """
add /usr/sbin/nginx
cp -a /etc/nginx etc/
rm etc/nginx/sites-enabled/default
mkdir -p var/lib/nginx var/log/nginx
"""
_ADD_REDIS: Final = "add /usr/bin/redis-server; add /usr/bin/redis-cli"
_ADD_APP: Final = (
    "add /usr/bin/redis-cli; add /usr/lib/postgresql/*/bin/psql; ln -s /usr/lib/postgresql/*/bin/psql bin/"
)
_ADD_POSTGRES: Final = """
for program in initdb postgres pg_basebackup psql; do
    add /usr/lib/postgresql/*/bin/$program
    ln -s /usr/lib/postgresql/*/bin/$program bin/
done
cp -a --parents /usr/lib/postgresql/*/lib/plpgsql.so /usr/lib/postgresql/*/lib/dict_snowball.so .
add /usr/lib/postgresql/*/lib/libpqwalreceiver.so
cp -a --parents /usr/share/postgresql /usr/share/zoneinfo .
install -d -o postgres -m 700 data
"""
_RUN_POSTGRES: Final = """su -s /bin/sh postgres -c '
[ -z "$PRIMARY" ] || until [ -e /data/PG_VERSION ]; do pg_basebackup -h "$PRIMARY" -D /data -R -c fast || sleep 1; done
[ -e /data/PG_VERSION ] || initdb --no-sync --auth trust /data
echo "host all all ${TRUSTED:-all} trust" >/data/pg_hba.conf
echo "host replication all all trust" >>/data/pg_hba.conf
exec postgres -D /data -h 0.0.0.0 -k /tmp -c fsync=off -c track_commit_timestamp=on \\
    -c "cluster_name=$IDENTITY"'"""
_ADD_ETCD: Final = "add /usr/bin/etcd; add /usr/bin/etcdctl"
_ADD_PATRONI: Final = f"""
{_ADD_POSTGRES}
for program in pg_controldata pg_ctl pg_isready pg_rewind pg_waldump; do
    add /usr/lib/postgresql/*/bin/$program
    ln -s /usr/lib/postgresql/*/bin/$program bin/
done
add /usr/bin/python3
cp -a --parents /usr/bin/patroni /usr/bin/patronictl /usr/lib/python3* .
for module in $(find /usr/lib/python3* -name '*.so'); do add $module; done
"""
_RUN_PATRONI: Final = "su -p -s /bin/sh postgres -c 'exec patroni /etc/patroni.yml'"
_ADD_STEADY: Final = "cp /tmp/steady bin/"
_ADD_CALLERS: Final = f"""
{_ADD_NGINX}
{_ADD_STEADY}
add /usr/sbin/haproxy
jlink --add-modules java.net.http --output java
for library in java/lib/server/libjvm.so java/lib/libzip.so; do
    cp --parents --dereference $(ldd $library | grep -o ' /lib/[^ ]*') .
done
javac -d java /tmp/Steady.java
"""
_STEADY: Final = CLIENTS / "bin/steady"
_STEADY_JAVA: Final = Path(__file__).with_name("Steady.java")
_WITH_POSTGRES: Final = ("postgres", "workloads", "debian")
_CLUSTERED: Final = ("clustered", *_WITH_POSTGRES)
_RECIPES: Final = {
    MUSL: _Recipe("musl-gcc -static", "", "80/tcp 80/udp", _SERVE),
    GLIBC: _Recipe("gcc", "add /usr/bin/getent", "80/tcp 80/udp", _SERVE),
    NGINX: _Recipe("gcc", _ADD_NGINX, "80/tcp", "nginx -g 'daemon off; error_log stderr;'"),
    REDIS: _Recipe("gcc", _ADD_REDIS, "6379/tcp", "redis-server --protected-mode no"),
    POSTGRES: _Recipe("gcc", _ADD_POSTGRES, "5432/tcp", _RUN_POSTGRES, _WITH_POSTGRES),
    ETCD: _Recipe("gcc", _ADD_ETCD, "2379/tcp 2380/tcp", "etcd", _CLUSTERED),
    PATRONI: _Recipe("gcc", _ADD_PATRONI, "5432/tcp 8008/tcp", _RUN_PATRONI, _CLUSTERED),
    APP: _Recipe("gcc", _ADD_APP, "", _SERVE, _WITH_POSTGRES),
    REPLICA: _Recipe("musl-gcc -static", _ADD_STEADY, "80/tcp 80/udp 9000/tcp", "steady serve", inputs=(_STEADY,)),
    CALLERS: _Recipe("gcc", _ADD_CALLERS, "", "sh", ("callers", "workloads", "debian"), (_STEADY, _STEADY_JAVA)),
}
_ENTER_LAYER: Final = """
mount -t overlay overlay -o lowerdir="$1" "$0"
mount -t tmpfs tmpfs "$0/tmp"
mount -t proc -o ro proc "$0/proc"
script=$2
shift 2
for input; do cp "$input" "$0/tmp"; done
exec chroot "$0" env -i PATH=/usr/sbin:/usr/bin sh -ec "$script"
"""
_BUILD: Final = """
add() {{ cp --parents --dereference "$1" $(ldd "$1" | grep -o '/[^ ]*') .; }}
mkdir /tmp/image
cd /tmp/image
mkdir -m 1777 tmp
mkdir bin etc run
cp /etc/passwd /etc/group /etc/nsswitch.conf etc/
cp /usr/bin/busybox bin/
for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "bin/$applet"; done
{compiler} -std=gnu23 -Wall -Werror -o bin/identity -x c -
{script}
printf '#!/bin/sh\\nexec %s\\n' {command} >bin/start
chmod +x bin/start
tar -c .
"""


@functools.cache
def _archive(image: str) -> bytes:
    """Return the root file system of an image as a tar archive."""
    recipe = _RECIPES[image]
    require((LAYERS / f"{recipe.layers[0]}.done").exists(), f"a layer: make layer-{recipe.layers[0]}")
    for file in recipe.inputs:
        require(file.exists(), f"{file.name}: make .clients/bin/{file.name}")
    script = _BUILD.format(compiler=recipe.compiler, script=recipe.script, command=shlex.quote(recipe.command))
    source = Path(__file__).with_name("identity.c").read_bytes()
    with tempfile.TemporaryDirectory() as root:
        command = ["unshare", "--mount", "sh", "-ec", _ENTER_LAYER, root, ":".join(recipe.layers), script]
        command += map(str, recipe.inputs)
        return subprocess.check_output(command, input=source, cwd=LAYERS)  # noqa: S603


def import_images(host: Host, images: Sequence[str] = (MUSL, GLIBC)) -> None:
    """Wait for the host's engine and give it images. Also install ``identity`` on the host, for its own calls."""
    eventually(lambda: host.output(f"{host.engine} info"), TIMEOUT_S, f"{host.engine} on {host.name}")
    for image in images:
        changes = ["ENV PATH=/usr/sbin:/usr/bin:/bin", 'CMD ["/bin/start"]']
        changes += [f"EXPOSE {port}" for port in _RECIPES[image].exposed.split()]
        options = shlex.join(f"--change={change}" for change in changes)
        host.pipe(f"{host.engine} import {options} - {image}:latest", _archive(image))
    host.pipe("tar -xC /usr/local ./bin/identity", _archive(GLIBC))


def start(host: Host, name: str, options: str = "", *, service: str = "", image: str = MUSL) -> None:
    """Start a container whose name is also its identity. With ``service``, it has the label that registers it."""
    label = f"--label discovery.service={service}" if service else ""
    host.output(f"{host.engine} run --detach --name {name} --env IDENTITY={name} {label} {options} {image}")


def call(
    host: Host, caller: str | None, name: str, *, port: int = 80, protocol: Protocol = "http", count: int = 1
) -> Counter[str]:
    """Call a name, with a fresh lookup each time, and count the identities that answer and the errors.

    Args:
        caller: a running container of the host, or ``None`` for the host itself.
        protocol: ``lookup`` makes no call, and counts the first address of each answer.
    """
    inside = f"{host.engine} exec {caller}" if caller else ""
    return Counter(host.output(f"{inside} identity {protocol} {name} {port} {count} 0").splitlines())


@contextlib.contextmanager
def steady_calls(
    host: Host,
    name: str,
    options: str = "",
    *,
    port: int = 80,
    protocol: Protocol = "http",
    image: str = MUSL,
    pause_ms: int = 100,
) -> Iterator[Counter[str]]:
    """Call a name again and again from a new container. After the block, the counter is like that of `call`."""
    engine = host.engine
    command = f"identity {protocol} {name} {port} 0 {pause_ms}"
    caller = host.output(f"{engine} run --detach {options} {image} {command}").strip()
    results: Counter[str] = Counter()

    def finished_calls() -> list[str]:
        return host.output(f"{engine} logs {caller}").splitlines()

    try:
        eventually(finished_calls, TIMEOUT_S, f"the first call of {name}")
        yield results
        count = len(finished_calls())
        eventually(lambda: len(finished_calls()) > count, TIMEOUT_S, "the call that was under way")
        results.update(finished_calls())
        failures = host.shell(f"{engine} logs --timestamps {caller} | grep '{ERROR}'").stdout
        for line in failures.splitlines()[:FAILURES_SHOWN]:  # the times lead to the cause in the journals
            print(f"{host.name} calls {name}: {line}")
    finally:
        host.shell(f"{engine} rm --force {caller}")
