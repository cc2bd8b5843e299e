"""``discovery check-config``: print the effective configuration, the source of each value, and all errors."""

import contextlib
import os
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from discovery.base.config import copy_command, default_files
from discovery.base.config.addresses import advertised_host
from discovery.base.config.loader import load_with_errors
from discovery.base.config.schema import OPTIONS, Config, RawConfig, value_of
from discovery.base.errors import ConfigError
from discovery.base.syntax.inputs import InvalidValue
from discovery.base.system import journal
from discovery.cli.common import output
from discovery.cli.common.command import Command
from discovery.cli.daemon.serve import OPTION_SECTIONS, check_protection, serve
lazy from discovery.base.credentials import server_tls
lazy from discovery.daemon.node.bootstrap import verify  # slow to import
lazy from discovery.host.agent.files import agent_settings, assembly, loader

EPILOG: Final = """\b
Check the configuration before a restart:
  discovery check-config --config /etc/discovery/discovery.toml && systemctl restart discovery

Takes the same options and environment variables as `discovery serve` and applies the same checks, including those of
secret, certificate and service files. It opens no ports, so it can run next to a running node. Without
--config or another --data-dir, it checks the file that `discovery init` or `discovery join` wrote.

Exit codes: 0 the configuration is valid; 2 it has errors, each listed with its source, key and rule."""


@click.command(
    "check-config",
    cls=Command,
    epilog=EPILOG,
    params=[
        click.Option(["--json", "as_json"], is_flag=True, help="Print the result and errors as JSON"),
        click.Option(["--quiet"], is_flag=True, help="Print only the errors"),
        *serve.params,
    ],
    option_sections=OPTION_SECTIONS,
)
def check_config(as_json: bool, quiet: bool, config: Path | None, **flags: Any) -> None:
    """Validate the configuration and show where each value is set."""
    file = default_files.config_for_start(config, os.environ, flags["data_dir"])
    effective, raw = load_with_errors(file, os.environ, flags)
    errors, notes = _check(effective, raw)
    try:
        if "data_dir" not in raw.origins:
            default_files.check_data_dir(file, os.environ)
        check_protection(effective, raw, file)
    except ConfigError as error:  # only a note, because the file may be for a unit or for another host
        notes.append(f"`discovery serve` would stop here: {error.detail}")
    if as_json:
        values = {key: {"value": value, "from": origin} for key, value, origin in _values(effective, raw)}
        output.print_json({"values": values, "faults": errors, "notes": notes})
    elif quiet:
        for text in errors:
            click.echo(journal.for_stderr(output.row(["error:", text])), err=True)
    else:
        click.echo(output.table(("KEY", "FROM", "VALUE"), map(_row, _values(effective, raw))))
        for kind, texts in (("note", notes), ("error", errors)):
            for text in texts:
                click.echo(output.row([f"{kind}:", text]), err=kind == "error")
        click.echo(f"found {len(errors)} error(s)" if errors else "the configuration is valid", err=bool(errors))
    sys.exit(2 if errors else 0)


def _check(config: Config, raw: RawConfig) -> tuple[list[str], list[str]]:
    """Return the errors and the notes of a configuration and of the files that it names."""
    errors = [error.detail for error in raw.errors] + list(_data_dir_errors(config))
    errors += _copy_program_errors(config)
    notes = [*raw.warnings, *_certificate_warnings(config)]
    if config.services_dir:
        file_errors, file_notes = _check_service_files(config)
        errors += file_errors
        notes += file_notes
    return errors, notes


def _values(config: Config, raw: RawConfig) -> Iterator[tuple[str, Any, str]]:
    """Yield the key, value and source of each option. An invalid option has its default value."""
    invalid = {field_error.field for error in raw.errors for field_error in error.errors}
    for option in OPTIONS:
        value = value_of(config, option.key)
        origin = raw.origins.get(option.key, "default").removesuffix(f": {option.key}")
        if option.key in invalid:
            origin = "default (invalid value)"
        yield option.key, list(value) if isinstance(value, tuple) else value, origin


def _row(entry: tuple[str, Any, str]) -> tuple[str, str, str]:
    key, value, origin = entry
    if isinstance(value, dict):
        value = [f"{name}={item if isinstance(item, str) else ','.join(item)}" for name, item in value.items()]
    if isinstance(value, bool):
        value = str(value).lower()
    return key, origin, " ".join(value) if isinstance(value, list) else str(value)


def _data_dir_errors(config: Config) -> Iterator[str]:
    """Yield conflicts with the data directory. Verify the file of ``--restore``, unless the node would ignore it."""
    identity: dict[str, Any] = {}
    with contextlib.suppress(OSError, msgspec.DecodeError):  # it may not exist yet, or belong to another user
        identity = msgspec.json.decode((Path(config.data_dir) / "identity.json").read_bytes(), type=dict[str, Any])
    for key, configured, stored in (
        ("id", config.id, identity.get("node")),
        ("zone", config.zone, identity.get("zone")),
    ):
        if stored not in (None, configured):
            yield (
                f"{config.data_dir}: {key}: this data directory was created with {key} {stored}; "
                f"use that {key} or another data_dir (got {configured!r})"
            )
    if config.restore and not identity.get("cluster"):
        try:
            verify(Path(config.restore))
        except ConfigError as error:
            yield error.detail


def _copy_program_errors(config: Config) -> Iterator[str]:
    """Yield an error if the program is missing. A node starts all the same, and reports that in its status."""
    with contextlib.suppress(InvalidValue):  # there is no command, or its error is already listed
        program = copy_command.parse(config.backup.copy_command)[0]
        if shutil.which(Path("/", program) if "/" in program else program) is None:  # it runs in /
            yield "backup.copy_command: cannot find or run its program; install it, or write its absolute path"


def _check_service_files(config: Config) -> tuple[tuple[str, ...], list[str]]:
    """Return the errors and the notes for ``services_dir``."""
    files = loader.read(Path(config.services_dir), config.datacenter)
    directory = assembly.assemble(files, (), {})
    notes = [*directory.warnings, *agent_settings.warnings(files, config)]
    if directory.ignored:
        notes.append(f"{config.services_dir}: these keys are ignored: {', '.join(directory.ignored)}")
    if directory.scripts and not config.checks.scripts:
        notes.append(f"without --checks-scripts, these checks stay critical: {', '.join(directory.scripts)}")
    left_out = tuple(f"service {id!r} cannot be added: {reason}" for id, reason in directory.incomplete.items())
    if directory.deferred:
        left_out += tuple(f"no new service can be added: {reason}" for reason in directory.strays.values())
    return directory.errors + left_out, notes


def _certificate_warnings(config: Config) -> Iterator[str]:
    tls, http = config.tls, config.http
    if not (tls.cert or http.cert):
        return
    for files, name, load in (
        (server_tls.TlsFiles(tls.cert, tls.key, tls.ca), config.id, server_tls.load),
        (server_tls.TlsFiles(http.cert, http.key, http.client_ca), advertised_host(config), server_tls.load_https),
    ):
        if tls.ca_key and files.cert == tls.cert:
            continue  # the node renews it
        with contextlib.suppress(server_tls.InvalidCertificate):  # already reported as an error
            if files.cert and (warning := load(files, name).validity_warning(time.time())):
                yield f"{files.cert} {warning}"
