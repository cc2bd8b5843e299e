"""``discovery certs``: a small certificate authority (CA) for a cluster's node certificates.

All files are in one directory: ``ca.pem``, ``ca-key.pem``, ``NODE.pem`` and ``NODE-key.pem``. Keys have mode 0600. No
file is ever overwritten: a renewal keeps the previous pair under a name that contains its serial number.
"""

import contextlib
import functools
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click
import msgspec

from discovery.base.errors import InvalidInput
from discovery.base.system import atomic_file, user_files
from discovery.cli.admin.rotate import distrust, rotate_ca
from discovery.cli.common import options, output
from discovery.cli.common.command import Group
from discovery.cli.common.options import UserPath
from discovery.cli.setup.commands import save_ca
lazy from discovery.base.credentials import server_tls
lazy from discovery.security import ca
lazy from discovery.security.ca import Description, Pair, Subject

DEFAULT_DIRECTORY: Final = "discovery-certs"
_DAY_S: Final = 24 * 3600


_days_option = functools.partial(options.number, "--days", help="Validity period in days")


_dir_option = options.directory(
    "--dir", "directory", default=DEFAULT_DIRECTORY, show_default=True, help="Directory of the CA and the certificates"
)
_node_options = options.combined(
    click.argument("node"),
    _dir_option,
    click.option("--dns-name", "names", multiple=True, metavar="NAME", help="Host name of the node (repeatable)"),
    click.option("--address", "addresses", multiple=True, metavar="IP", help="IP address of the node (repeatable)"),
    _days_option(default=365),
)


@click.group(
    cls=Group,
    commands=[rotate_ca, distrust, save_ca],
    epilog="""\b
A cluster from `discovery init` renews its certificates itself. To replace its CA:
  discovery certs rotate

\b
To manage certificates yourself, create the CA once, then a certificate for each node.
Keep ca-key.pem off the nodes:
  discovery certs init
  discovery certs issue n1 --address 10.0.0.1
  discovery certs issue n2 --address 10.0.0.2 --dns-name host2.example.net

\b
Copy n1.pem, n1-key.pem and ca.pem to the host of n1, and start the node there:
  discovery serve --id n1 --tls-cert n1.pem --tls-key n1-key.pem --tls-ca ca.pem ...

\b
Renew a certificate before it expires. A running node reloads the files automatically:
  discovery certs verify n1 --within 30
  discovery certs renew n1
  discovery certs renew n1 --address 10.0.0.5     # the node has a new address
  discovery certs show discovery-certs/n1.pem""",
)
def certs() -> None:
    """Create, renew, rotate and inspect TLS certificates."""


class PairFiles:
    """The paths of a certificate and its key."""

    def __init__(self, directory: Path, name: str) -> None:
        self.cert = directory / f"{name}.pem"
        self.key = directory / f"{name}-key.pem"


@certs.command()
@_dir_option
@click.option("--name", default="discovery cluster", show_default=True, help="Common name of the CA")
@_days_option(default=3650)
def init(directory: Path, name: str, days: int) -> None:
    """Create a certificate authority (CA) for a cluster.

    Copy ca.pem to every node. Keep ca-key.pem secret.
    """
    with _exit_on_error():
        pair = ca.new_authority(name, days, time.time())
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        files = PairFiles(directory, "ca")
        _create(files, pair)
    click.echo(f"created the CA: copy {files.cert} to every node, and keep {files.key} secret")


@certs.command()
@_node_options
def issue(node: str, directory: Path, names: tuple[str, ...], addresses: tuple[str, ...], days: int) -> None:
    """Create a key and a certificate for a node.

    NODE is the node id. Peers verify only the id; host names and addresses are for HTTPS clients.
    """
    with _exit_on_error(f"; run `discovery certs renew {node}` to replace it, with --address if the node has moved"):
        pair = _issue(directory, Subject(node, names, addresses), days)
        files = PairFiles(directory, node)
        _create(files, pair)
    _print_issued(files, pair)


@certs.command()
@_node_options
def renew(node: str, directory: Path, names: tuple[str, ...], addresses: tuple[str, ...], days: int) -> None:
    """Replace a node's key and certificate, and keep the old pair.

    The new certificate has the same host names and addresses as the old one. --dns-name replaces all host names, and
    --address replaces all addresses.
    """
    with _exit_on_error():
        files = PairFiles(directory, node)
        old_pem = _read_pem(files.cert)
        with _prefix_errors(files.cert):
            old_subject = ca.subject_of(old_pem, node)
            serial = ca.describe(old_pem)[0].serial
        subject = ca.Subject(node, names or old_subject.names, addresses or old_subject.addresses)
        pair = _issue(directory, subject, days)
        backup = PairFiles(directory, f"{node}-{serial[:16]}")
        _replace(files, pair, backup)
    _print_issued(files, pair)
    click.echo(f"the previous pair was saved as {backup.cert} and {backup.key}")


@certs.command()
@click.argument("files", nargs=-1, required=True, type=UserPath(path_type=Path, dir_okay=False))
@options.json_flag
def show(files: tuple[Path, ...], as_json: bool) -> None:
    """Show the subject, issuer and validity of certificates."""
    descriptions: list[tuple[Path, Description]] = []
    for file in files:
        with _exit_on_error():
            pem = _read_pem(file)
            with _prefix_errors(file):
                descriptions += [(file, description) for description in ca.describe(pem)]
    documents = [{"file": str(file), **msgspec.to_builtins(description)} for file, description in descriptions]
    text = "\n\n".join(_format_description(file, description) for file, description in descriptions)
    output.show(documents, text, as_json)


@certs.command()
@click.argument("node")
@_dir_option
@options.file("--cert", help="Certificate  [default: DIR/NODE.pem]")
@options.file("--key", help="Private key  [default: DIR/NODE-key.pem]")
@options.file("--ca", help="CA bundle  [default: DIR/ca.pem]")
@click.option(
    "--within", "within_days", type=int, default=0, metavar="N", help="Fail if the certificate expires within N days"
)
def verify(node: str, directory: Path, cert: Path | None, key: Path | None, ca: Path | None, within_days: int) -> None:
    """Check a node's certificate, key and CA.

    Applies the same checks as the node and its peers. Exits with 1 if they would reject the files.
    """
    files = PairFiles(directory, node)
    paths = server_tls.TlsFiles(str(cert or files.cert), str(key or files.key), str(ca or directory / "ca.pem"))
    with output.failing_on(server_tls.InvalidCertificate):
        credentials = server_tls.load(paths, node)
    now = time.time()
    if not credentials.not_before <= now < credentials.expires:
        output.fail(f"{paths.cert} {credentials.validity_warning(now)}")
    days = int((credentials.expires - now) / _DAY_S)
    if days < within_days:
        output.fail(f"{paths.cert} expires in {days} days, on {server_tls.format_time(credentials.expires)}")
    click.echo(
        f"{paths.cert} is valid for node {node} for {days} days, until {server_tls.format_time(credentials.expires)}"
    )


def _read_pem(path: Path) -> bytes:
    """Read a PEM file that an editor may have changed. Raises OSError or InvalidInput."""
    try:
        return user_files.read_pem(path).encode()
    except user_files.InvalidFile as error:
        if isinstance(error.__cause__, OSError):
            raise error.__cause__ from None
        raise InvalidInput(str(error)) from error


def _issue(directory: Path, subject: Subject, days: int) -> Pair:
    files = PairFiles(directory, "ca")
    if not files.cert.exists() and not files.key.exists():
        raise InvalidInput(f"{directory} contains no CA: create one with `discovery certs init --dir {directory}`")
    authority = ca.Pair(_read_pem(files.cert), _read_pem(files.key))
    return ca.issue(authority, subject, days, time.time())


def _create(files: PairFiles, pair: Pair) -> None:
    """Write both files or neither. Raises OSError if one exists or cannot be written."""
    atomic_file.create(files.key, pair.key, atomic_file.PRIVATE)
    try:
        atomic_file.create(files.cert, pair.cert, atomic_file.PUBLIC)
    except OSError:
        files.key.unlink()
        raise
    atomic_file.sync_directory(files.cert.parent)


def _replace(files: PairFiles, pair: Pair, backup: PairFiles) -> None:
    """Link the current pair to ``backup``, then replace it. At no point is a file missing or incomplete."""
    temporary = PairFiles(files.cert.parent, f".{files.cert.stem}-{os.getpid()}")
    with atomic_file.staged(temporary.key, pair.key), atomic_file.staged(temporary.cert, pair.cert, atomic_file.PUBLIC):
        os.link(files.cert, backup.cert)  # the name is unique because it contains the serial number
        os.link(files.key, backup.key)
        atomic_file.publish(temporary.key, files.key, durable=False)
        atomic_file.publish(temporary.cert, files.cert, durable=False)
    atomic_file.sync_directory(files.cert.parent)


@contextlib.contextmanager
def _exit_on_error(exists_hint: str = "") -> Iterator[None]:
    """Print an error and exit: with 2 for invalid input, with 1 for a file error.

    ``exists_hint`` is appended to the message if a file already exists.
    """
    try:
        yield
    except InvalidInput as error:
        output.fail(error.detail, code=2)
    except FileExistsError as error:
        output.fail(f"{error.filename2 or error.filename} already exists and was not overwritten{exists_hint}")
    except OSError as error:
        output.fail(f"{error.filename}: {error.strerror}")


@contextlib.contextmanager
def _prefix_errors(file: Path) -> Iterator[None]:
    try:
        yield
    except InvalidInput as error:
        raise InvalidInput(f"{file} {error.detail}") from error


def _print_issued(files: PairFiles, pair: Pair) -> None:
    description = ca.describe(pair.cert)[0]
    names = ", ".join((*description.names, *description.addresses))
    click.echo(f"wrote {files.cert} and {files.key}, valid for {names} until {output.timestamp(description.expires)}")


def _format_description(file: Path, description: Description) -> str:
    days = int((description.expires - time.time()) // _DAY_S)
    remaining = f"in {days} days" if days >= 0 else "expired"
    return output.fields(
        [
            ("file", file),
            ("kind", "authority" if description.authority else "node"),
            ("subject", description.subject),
            ("issuer", description.issuer),
            ("names", ", ".join(description.names)),
            ("addresses", ", ".join(description.addresses)),
            ("from", output.timestamp(description.begins)),
            ("until", f"{output.timestamp(description.expires)} ({remaining})"),
            ("serial", description.serial),
            ("sha256", description.sha256),
        ]
    )
