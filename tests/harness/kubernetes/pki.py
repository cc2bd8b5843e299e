"""A cluster CA that issues certificates for the API server and its users."""

import datetime
import ipaddress
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID


def write_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Generate a private key and write it in PEM format."""
    key = ec.generate_private_key(ec.SECP256R1())
    form = serialization.PrivateFormat.TraditionalOpenSSL
    path.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()))
    path.chmod(0o600)
    return key


class ClusterCa:
    """A certificate authority that writes its files to ``folder``.

    Without ``key_identifiers``, the certificates lack the extensions that strict X.509 verification requires, like
    those of EKS clusters created with Kubernetes 1.16 or earlier.
    """

    def __init__(self, folder: Path, key_identifiers: bool = True) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._key_identifiers = key_identifiers
        self._key = write_key(folder / "ca.key")
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "kubernetes")])
        self.cert = folder / "ca.crt"
        usage = x509.KeyUsage(True, False, False, False, False, True, False, False, False)  # signatures, certificates
        self._sign(self.cert, self._name, self._key, [x509.BasicConstraints(ca=True, path_length=None), usage])

    def server(self, names: Sequence[str], addresses: Sequence[str] = (), is_client: bool = False) -> tuple[Path, Path]:
        """Issue a server certificate, optionally valid for a client too. Return its path and that of the key."""
        alternatives = [*map(x509.DNSName, names), *(x509.IPAddress(ipaddress.ip_address(a)) for a in addresses)]
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, *[ExtendedKeyUsageOID.CLIENT_AUTH] * is_client])
        return self._issue("kube-apiserver", [usage, x509.SubjectAlternativeName(alternatives)])

    def client(self, user: str) -> tuple[Path, Path]:
        """Issue a client certificate for a user. Return the paths of the certificate and the key."""
        return self._issue(user, [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])])

    def _issue(self, name: str, extensions: list[x509.ExtensionType]) -> tuple[Path, Path]:
        cert, key = self._folder / f"{name}.crt", self._folder / f"{name}.key"
        self._sign(cert, x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]), write_key(key), extensions)
        return cert, key

    def _sign(
        self, path: Path, subject: x509.Name, key: ec.EllipticCurvePrivateKey, extensions: list[x509.ExtensionType]
    ) -> None:
        now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
        builder = x509.CertificateBuilder(
            self._name, subject, key.public_key(), x509.random_serial_number(), now - day, now + day
        )
        if self._key_identifiers:
            extensions = [
                *extensions,
                x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
            ]
        for extension in extensions:
            builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints | x509.KeyUsage))
        path.write_bytes(builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
