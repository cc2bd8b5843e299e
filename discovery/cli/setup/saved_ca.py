"""The file of ``discovery certs save``, and the other forms in which ``discovery init --ca`` accepts a CA.

The file is PEM: the CA's certificate and its key. Lines of the form ``NAME: VALUE`` before them hold the cluster's
settings, its secret and the certificates from earlier rotations. Programs that read PEM skip them.
"""

import base64
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.base.access import join_token
from discovery.base.config.schema import Config
from discovery.base.config.validation import read_secret
from discovery.base.errors import InvalidInput
from discovery.base.system import user_files
from discovery.cli.common import output
from discovery.cli.setup.configuration import Cluster
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import PRIVATE, Layout, set_aside, write
from discovery.security import ca

HEADER: Final = "Saved by discovery certs save, for discovery init --restore BACKUP --ca FILE. Keep it secret.\n"
CERT_NAME: Final = "ca.pem"
KEY_NAME: Final = "ca-key.pem"
_BASE64: Final = ("secret", "links", "former")
_KEY: Final = re.compile(r"-----BEGIN ((?:[A-Z]+ )?PRIVATE KEY)-----(?:-?[^-]++)*+-----END \1-----\n")
_FIELD: Final = re.compile(
    r"^(zone|datacenter|cert-lifetime|dns-ttl|dns-service-ttl|secret|links|former): (\S+)$", re.M
)


class RotationInProgress(SetupError):
    """A node has old and new credentials, and neither are sufficient to rebuild the cluster."""


def of_node(layout: Layout, config: Config) -> Cluster:
    """Read what a node shares with its cluster. Raises SetupError, InvalidFile, InvalidInput."""
    if not config.tls.ca_key:
        raise SetupError("this host does not have the CA key", "run this on a node")
    for subject, command in (("ca", "certs"), ("secret", "secret")):
        if (layout.tls_dir / f"rotation-{subject}.json").exists():
            raise RotationInProgress("a rotation is in progress", f"finish it with `discovery {command} rotate` first")
    bundle, key, chain = map(user_files.read_pem, (config.tls.ca, config.tls.ca_key, config.tls.cert))
    authority = ca.find_authority(bundle.encode(), key.encode())
    return Cluster(
        authority.cert.decode(),
        config.zone,
        config.datacenter,
        ca_key=key,
        cert_lifetime=config.tls.cert_lifetime,
        secret=(read_secret(config) or b"").decode(errors="surrogateescape"),
        links="".join(join_token.certificates(chain)[1:]),
        former=user_files.read_pem(layout.former_ca) if layout.former_ca.exists() else "",
        dns_ttl=config.dns.ttl,
        dns_service_ttl=config.dns.service_ttl,
    )


def save(cluster: Cluster, file: Path) -> None:
    """Write the file with mode 0600. It replaces only an empty file or one of the same CA, and sets another aside."""
    if not file.parent.is_dir():
        raise SetupError(f"cannot write {file}: there is no directory {file.parent}")
    if file.exists() and (not file.is_file() or user_files.read_pem(file)[: len(HEADER)] not in ("", HEADER)):
        raise SetupError(f"{file} exists and was not written by discovery certs save", "choose another name")
    if file.exists() and (earlier := user_files.read_pem(file)) and cluster.ca not in earlier:
        previous = set_aside(file.resolve())
        output.note(f"note: {file} had another CA, and is now {previous}; delete that if the CA is no longer in use")
    write(file.resolve(), encode(cluster), PRIVATE)


def encode(cluster: Cluster) -> str:
    """Return the text of the file."""
    fields = {
        "zone": cluster.zone,
        "datacenter": cluster.datacenter,
        "cert-lifetime": f"{cluster.cert_lifetime:.0f}",
        "dns-ttl": str(cluster.dns_ttl),
        "dns-service-ttl": "" if cluster.dns_service_ttl is None else str(cluster.dns_service_ttl),
    }
    for name in _BASE64:
        fields[name] = base64.b64encode(getattr(cluster, name).encode(errors="surrogateescape")).decode()
    settings = "".join(f"{name}: {value}\n" for name, value in fields.items() if value)
    return HEADER + settings + cluster.ca + cluster.ca_key


def decode(text: str) -> Cluster:
    """Return the cluster in a PEM text. Settings that it lacks are empty. Raises ValueError, InvalidInput."""
    keys = {match[0] for match in _KEY.finditer(text)}
    bundle = "".join(join_token.certificates(text))
    if not bundle:
        raise ValueError("there is no CA certificate")
    if len(keys) != 1:
        raise ValueError(f"there is {'more than one' if keys else 'no'} private key")
    key = keys.pop()
    authority = ca.find_authority(bundle.encode(), key.encode())
    fields = dict(_FIELD.findall(text))
    if not ca.describe(authority.cert)[0].authority:
        raise ValueError("the certificate is not that of a CA")
    texts = {name: base64.b64decode(fields.get(name, "")).decode(errors="surrogateescape") for name in _BASE64}
    return Cluster(
        authority.cert.decode(),
        fields.get("zone", ""),
        fields.get("datacenter", ""),
        ca_key=key,
        cert_lifetime=int(fields.get("cert-lifetime", 0)),
        secret=texts["secret"],
        links=texts["links"],
        former=texts["former"],
        dns_ttl=int(fields.get("dns-ttl", Cluster.dns_ttl)),
        dns_service_ttl=int(fields["dns-service-ttl"]) if "dns-service-ttl" in fields else None,
    )


def read(paths: Sequence[Path]) -> Cluster:
    """Read a CA from files or directories. A missing half is taken from ``ca.pem`` or ``ca-key.pem`` beside them."""
    files = [path / CERT_NAME if path.is_dir() else path for path in paths]
    text = "".join(map(user_files.read_pem, files))
    for name, is_present in ((KEY_NAME, _KEY.search(text)), (CERT_NAME, join_token.certificates(text))):
        if not is_present and (other := files[0].with_name(name)).exists():
            text += user_files.read_pem(other)
    try:
        return decode(text)
    except (ValueError, InvalidInput) as error:
        hint = f"pass the file of `discovery certs save`, or both --ca {CERT_NAME} and --ca {KEY_NAME}"
        raise SetupError(f"cannot use the CA in {', '.join(map(str, paths))}: {error}", hint) from error
