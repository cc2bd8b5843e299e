"""Images for hosts that boot, and calls by name that show which container answers. Nothing is downloaded.

The images are made from the files of the layer ``workloads``. Each has busybox and the program of ``identity.c``.
"""

from __future__ import annotations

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
from harness.cluster.requirements import require
from harness.waiting import eventually

MUSL: Final = "identity-musl"
"""Answers HTTP and UDP on its exposed port 80 with ``$IDENTITY``, or else its host name. Resolves as Alpine does."""
GLIBC: Final = "identity-glibc"
"""The same with Debian's C library."""
NGINX: Final = "nginx"
"""Debian's nginx, which exposes port 80 and reads /etc/nginx/conf.d/*.conf."""
REDIS: Final = "redis"
"""Debian's redis-server and redis-cli. It exposes port 6379."""
ERROR: Final = "error: "
"""The start of the result of each failed call."""
NO_ADDRESS: Final = f"{ERROR}no address"

Protocol = Literal["http", "udp", "lookup"]


class _Recipe(NamedTuple):
    compiler: str
    script: str
    exposed: str
    command: str


_SERVE: Final = 'identity serve "${IDENTITY:-$(hostname)}" ${PORTS:-80}'
_ADD_NGINX: Final = """
add /usr/sbin/nginx
cp -a /etc/nginx etc/
rm etc/nginx/sites-enabled/default
mkdir -p var/lib/nginx var/log/nginx
"""
_ADD_REDIS: Final = "add /usr/bin/redis-server; add /usr/bin/redis-cli"
_RECIPES: Final = {
    MUSL: _Recipe("musl-gcc -static", "", "80/tcp 80/udp", _SERVE),
    GLIBC: _Recipe("gcc", "add /usr/bin/getent", "80/tcp 80/udp", _SERVE),
    NGINX: _Recipe("gcc", _ADD_NGINX, "80/tcp", "nginx -g 'daemon off; error_log stderr;'"),
    REDIS: _Recipe("gcc", _ADD_REDIS, "6379/tcp", "redis-server --protected-mode no"),
}
_ENTER_LAYER: Final = """
mount -t overlay overlay -o lowerdir=workloads:debian "$0"
mount -t tmpfs tmpfs "$0/tmp"
exec chroot "$0" env -i PATH=/usr/sbin:/usr/bin sh -ec "$1"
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
{compiler} -Wall -Werror -o bin/identity -x c -
{script}
printf '#!/bin/sh\\nexec %s\\n' {command} >bin/start
chmod +x bin/start
tar -c .
"""


@functools.cache
def _archive(image: str) -> bytes:
    """Return the root file system of an image as a tar archive."""
    require((LAYERS / "workloads.done").exists(), "the layer workloads: make layers")
    recipe = _RECIPES[image]
    script = _BUILD.format(compiler=recipe.compiler, script=recipe.script, command=shlex.quote(recipe.command))
    source = Path(__file__).with_name("identity.c").read_bytes()
    with tempfile.TemporaryDirectory() as root:
        command = ["unshare", "--mount", "sh", "-ec", _ENTER_LAYER, root, script]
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
    host: Host, name: str, options: str = "", *, port: int = 80, protocol: Protocol = "http", image: str = MUSL
) -> Iterator[Counter[str]]:
    """Call a name ten times a second from a new container. After the block, the counter is like that of `call`."""
    engine = host.engine
    caller = host.output(f"{engine} run --detach {options} {image} identity {protocol} {name} {port} 0 100").strip()
    results: Counter[str] = Counter()

    def finished_calls() -> list[str]:
        return host.output(f"{engine} logs {caller}").splitlines()

    try:
        eventually(finished_calls, TIMEOUT_S, f"the first call of {name}")
        yield results
        count = len(finished_calls())
        eventually(lambda: len(finished_calls()) > count, TIMEOUT_S, "the call that was under way")
        results.update(finished_calls())
    finally:
        host.shell(f"{engine} rm --force {caller}")
