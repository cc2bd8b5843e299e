"""``discovery check-config``: what a configuration comes to, where each value is from, and every fault in it."""

from __future__ import annotations

import contextlib
import difflib
import os
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from discovery.cli.common import output
from discovery.cli.daemon.serve import serve
from discovery.config.loader import load_with_errors
from discovery.config.schema import OPTIONS, Config, RawConfig, value_of
from discovery.config.validation import advertised_host
from discovery.errors import ConfigError

EPILOG: Final = """\b
Before a restart:
  discovery check-config --config /etc/discovery/discovery.toml && systemctl restart discovery

\b
It takes every option of `discovery serve`, reads the same variables, and judges as that does:
files of secrets and certificates too. It touches no port, and can be run beside the daemon.
Exit codes: 0 it would start, 2 faults: each with file (variable, flag), key and rule."""
VARIABLES: Final = {name for option in OPTIONS for name in option.variables}
SIMILARITY_MIN: Final = 0.85


def _check_config(as_json: bool, config: Path | None, **flags: Any) -> None:
    """Say what the configuration comes to, where each value is from, and all that is wrong with it."""
    found, settings = load_with_errors(config, os.environ, flags)
    faults = [fault.detail for fault in settings.errors] + [*_data_dir_errors(found), *_backup_errors(found)]
    notes = [*_misspelled_variables(os.environ), *_certificate_warnings(found)]
    if as_json:
        values = {key: {"value": value, "from": origin} for key, value, origin in _values(found, settings)}
        output.print_json({"values": values, "faults": faults, "notes": notes})
    else:
        click.echo(output.table(("KEY", "FROM", "VALUE"), map(_row, _values(found, settings))))
        for kind, texts in (("note", notes), ("fault", faults)):
            for text in texts:
                click.echo(output.row([f"{kind}:", text]), err=kind == "fault")
        click.echo(f"{len(faults)} at fault" if faults else "it would start", err=bool(faults))
    sys.exit(2 if faults else 0)


def _values(config: Config, settings: RawConfig) -> Iterator[tuple[str, Any, str]]:
    """Key, value and origin of each option; what was refused stands at its default."""
    refused = {error.field for fault in settings.errors for error in fault.errors}
    for option in OPTIONS:
        value = value_of(config, option.key)
        origin = settings.origins.get(option.key, "default").removesuffix(f": {option.key}")
        yield (
            option.key,
            list(value) if isinstance(value, tuple) else value,
            "default, as refused" if option.key in refused else origin,
        )


def _row(entry: tuple[str, Any, str]) -> tuple[str, str, str]:
    key, value, origin = entry
    if isinstance(value, dict):
        value = [f"{name}={held if isinstance(held, str) else ','.join(held)}" for name, held in value.items()]
    if isinstance(value, bool):
        value = str(value).lower()
    return key, origin, " ".join(value) if isinstance(value, list) else str(value)


def _data_dir_errors(config: Config) -> Iterator[str]:
    """What the data directory says against it, if there is one and this user may look."""
    try:
        identity = msgspec.json.decode((Path(config.data_dir) / "identity.json").read_bytes())
        pairs = (("id", config.id, identity["node"]), ("zone", config.zone, identity["zone"]))
    except (OSError, ValueError, KeyError, TypeError):
        return
    for key, given, held in pairs:
        if given != held:
            yield f"{config.data_dir}: {key}: belongs to {key} {held}; give that, or another data_dir (got {given!r})"


def _backup_errors(config: Config) -> Iterator[str]:
    """Verify the file of ``--restore``, unless the data directory belongs to a cluster and the file is ignored."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        if msgspec.json.decode((Path(config.data_dir) / "identity.json").read_bytes())["cluster"]:
            return
    if config.restore:
        from discovery.node.bootstrap import verify  # slow to import

        try:
            verify(Path(config.restore))
        except ConfigError as error:
            yield error.detail


def _misspelled_variables(env: Mapping[str, str]) -> Iterator[str]:
    """Variables that are ignored and look as if they were meant."""
    for name in sorted(set(env) - VARIABLES):
        close = difflib.get_close_matches(name, VARIABLES, 1, SIMILARITY_MIN) if name.startswith("DISCOVERY_") else []
        if close:
            yield f"{name} is no option and is ignored (did you mean {close[0]}?)"


def _certificate_warnings(config: Config) -> Iterator[str]:
    tls, http = config.tls, config.http
    if not (tls.cert or http.cert):
        return
    from discovery.security import server_tls  # only who has a certificate pays for OpenSSL

    for files, name, load in (
        (server_tls.TlsFiles(tls.cert, tls.key, tls.ca), config.id, server_tls.load),
        (server_tls.TlsFiles(http.cert, http.key, http.client_ca), advertised_host(config), server_tls.load_https),
    ):
        with contextlib.suppress(server_tls.InvalidCertificate):  # a fault, told as one
            if files.cert and (trouble := load(files, name).validity_warning(time.time())):
                yield f"{files.cert} {trouble}"


check_config = click.Command(
    "check-config",
    callback=_check_config,
    help=_check_config.__doc__,
    epilog=EPILOG,
    params=[click.Option(["--json", "as_json"], is_flag=True, help="Print it as JSON"), *serve.params],
)
