"""A test CA that issues node certificates, including ones that must be rejected."""

import time
from pathlib import Path
from typing import Final

from discovery.base.access import mesh
from discovery.base.credentials.server_tls import TlsFiles
from discovery.security import ca, identity

_DAY_S: Final = 24 * 3600


class Authority:
    """A certificate authority that writes its files to ``folder``."""

    def __init__(self, folder: Path, name: str = "authority of the test") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.pair = ca.new_authority(name, 3650, time.time())
        self.ca = folder / "ca.pem"
        self.ca.write_bytes(self.pair.cert)

    def issue(self, node: str, *addresses: str, days: int = 30, age_days: float = 0.0) -> ca.Pair:
        """Issue a certificate for a node and its addresses, backdated by ``age_days``."""
        subject = ca.Subject(node, (), addresses)
        return ca.issue(self.pair, subject, days, time.time() - age_days * _DAY_S)

    def files(self, node: str, *addresses: str, name: str = "", days: int = 30, age_days: float = 0.0) -> TlsFiles:
        """Write a node's certificate and key. If ``name`` is set, the certificate is issued to that name instead."""
        files = TlsFiles(str(self.folder / f"{node}.pem"), str(self.folder / f"{node}-key.pem"), str(self.ca))
        self.install(files, self.issue(name or node, *addresses, days=days, age_days=age_days))
        return files

    def service_files(self, id: str = mesh.identity("default", "web")) -> TlsFiles:
        """Write the identity of the service ``default/web``, with this SPIFFE ID."""
        (key, csr), issuer = ca.new_request(), identity.Issuer(self.pair.cert.decode(), "", "")
        host = "web.default.svc.cluster.local"
        chain, _ = identity.sign(issuer, self.pair.key.decode(), csr, id, host, 3600, time.time())
        (path := self.folder / "identity.pem").write_text(chain + key)
        return TlsFiles(str(path), str(path), str(self.ca))

    def install(self, files: TlsFiles, pair: ca.Pair) -> None:
        """Write a key and a certificate, replacing each file atomically."""
        for path, data in ((files.key, pair.key), (files.cert, pair.cert)):
            part = Path(f"{path}.part")
            part.write_bytes(data)
            part.chmod(0o600)
            part.rename(path)

    def options(self, node: str) -> tuple[str, ...]:
        """Issue a certificate for a node and return its ``discovery serve`` options."""
        return options(self.files(node))


def options(files: TlsFiles) -> tuple[str, ...]:
    """Return the ``discovery serve`` options that use these files."""
    return "--tls-cert", files.cert, "--tls-key", files.key, "--tls-ca", files.ca
