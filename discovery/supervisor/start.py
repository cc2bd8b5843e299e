"""Start ``discovery serve`` or ``discovery edge``, and leave a small process behind.

Parsing the command line and the configuration takes click, OpenSSL and dnslib. Python cannot unload them, and they
would nearly double the supervisor's memory. This module therefore does all work that needs them, and then executes the
same command line again. :func:`discovery.cli.main` finds the result through an environment variable, and runs
:mod:`discovery.supervisor.main` without importing anything else. The process keeps its id, name and arguments.
"""

import contextlib
import hashlib
import importlib
import logging
import os
import secrets
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.config.schema import Config, RawConfig
from discovery.base.config.validation import check_exposure, read_secret
from discovery.base.errors import ConfigError, CorruptData, NotFound
from discovery.base.system import log, private_directory, process, standby, syscalls
from discovery.supervisor import STARTUP_VARIABLE, main, old_daemon, read_config, upgrade, upgrade_status
from discovery.supervisor.config_reader import Sources
from discovery.supervisor.sockets import effective_config

logger: Final = logging.getLogger("discovery.supervisor.main")

_COOKIE_SECRET_BYTES: Final = 32


def serve(config: Config, sources: Sources | None = None) -> int:
    """Become the supervisor, or run the preflight check of an upgrade. Return the exit code, if it returns at all.

    Args:
        config: the initial configuration.
        sources: where a reload reads it again.
    """
    process.open_standard_files()
    log.setup(config.log.format, config.log.level, process="supervisor")
    if upgrade.is_preflight():
        return _run_preflight(config)
    try:
        process.check_kernel()
        startup = _prepare(config, sources)
    except ConfigError as error:
        logger.error("cannot start the daemon: %s", error.detail)
        return 2
    with contextlib.suppress(OSError):  # this process can supervise too, with more memory
        _execute_again(startup)
    return main.run(startup)


def _prepare(config: Config, sources: Sources | None) -> main.Startup:
    """Read the files and create the private directory. Block the signals until :func:`main.run` handles them."""
    records, secret = read_config.read_records(config), _cookie_secret(config)
    signal.pthread_sigmask(signal.SIG_BLOCK, main.SIGNALS)
    handover = upgrade.take_handover()
    directory = private_directory.create() if handover is None else process.PrivateDirectory(*handover.directory)
    return main.Startup(config, sources, handover, directory, secret, records, process.name())


def _execute_again(startup: main.Startup) -> None:
    """Never returns, but may raise OSError. The descriptors of a handover are still inheritable."""
    with open(syscalls.memfd_create("startup"), "wb") as file:
        file.write(msgspec.msgpack.encode(startup))
        file.seek(0)
        for fd in (file.fileno(), startup.directory.fd):
            os.set_inheritable(fd, True)
        environment = os.environ | {STARTUP_VARIABLE: str(file.fileno())}
        log.flush()
        os.execve(sys.executable, upgrade.command(), environment)  # noqa: S606 -- this process's own command line


def _cookie_secret(config: Config) -> bytes:
    """Return the secret for DNS cookies.

    It is derived from the cluster secret, so that all nodes accept the same cookies. Without a cluster secret it is
    random, and valid only for this node's workers until the next restart.
    """
    secret = None
    with contextlib.suppress(OSError, ValueError):  # the node process reports an unreadable secret
        secret = read_secret(config)
    if secret is None:
        return secrets.token_bytes(_COOKIE_SECRET_BYTES)
    return hashlib.blake2b(secret, digest_size=_COOKIE_SECRET_BYTES, person=b"dns cookies").digest()


def _run_preflight(config: Config) -> int:
    """Return the exit code of the preflight check.

    It fails if the new node process would refuse to start, which would also stop DNS, if the daemon or its cluster is
    below the floor, or if a package is missing.
    """
    try:
        with contextlib.suppress(NotFound):  # its node process is restarting, and makes the same check
            old_daemon.refuse(upgrade_status.find(Path(config.data_dir)).directory)
        _check_upgrade_exposure(upgrade.inherited_addresses(), config)
        importlib.import_module("discovery.dns.protocol.cookies").load_siphash()
        if config.xds.listen or upgrade.inherited_addresses().get("xds"):
            upgrade.load_tasks("edge" if config.edge.follow else "node", has_xds=True)
        # Imported here, because only the preflight process may import Raft and the client.
        if config.edge.follow:
            cluster_preflight = importlib.import_module("discovery.daemon.node.cluster_preflight")
            cluster_preflight.check_level(config, upgrade.inherited_addresses().get("http", []))
        else:
            importlib.import_module("discovery.daemon.node.main").check_compatibility(config)
    except (ConfigError, CorruptData) as error:
        logger.error("upgrade preflight check failed: %s", error.detail)
        standby.report_failure(error.detail)
        return 2
    return 0


def _check_upgrade_exposure(bound: Mapping[str, Sequence[str]], config: Config) -> None:
    """Check that ``config`` also protects the ``bound`` addresses, which an upgrade keeps.

    Raises:
        ConfigError: a non-loopback address would stay open without its authentication.
    """
    retained = {name: addresses for name, addresses in bound.items() if addresses}  # empty groups may still be opened
    try:
        check_exposure(effective_config(retained, config), RawConfig())
    except ConfigError as error:
        raise ConfigError(
            f"{error.detail}; an upgrade keeps listening on this address: restart the daemon instead"
        ) from error
