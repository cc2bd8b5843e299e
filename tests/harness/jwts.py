"""An issuer of JWTs for tests."""

import datetime
import json
import time
from typing import Any

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

ISSUER = "https://issuer.example"
AUDIENCE = "discovery"


class Signer:
    """A key pair that signs JWTs with ``algorithm``, which is ES256, EdDSA or one of RSA."""

    def __init__(self, algorithm: str = "ES256", key_id: str = "first", rsa_bits: int = 2048) -> None:
        self.algorithm, self.key_id = algorithm, key_id
        self.key: ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey | rsa.RSAPrivateKey
        if algorithm == "ES256":
            self.key = ec.generate_private_key(ec.SECP256R1())
        elif algorithm == "EdDSA":
            self.key = ed25519.Ed25519PrivateKey.generate()
        else:
            self.key = rsa.generate_private_key(65537, rsa_bits)

    @property
    def jwk(self) -> dict[str, Any]:
        """The public key as a JWK."""
        public = jwt.get_algorithm_by_name(self.algorithm).to_jwk(self.key.public_key(), as_dict=True)
        return {**public, "kid": self.key_id, "alg": self.algorithm, "use": "sig"}

    @property
    def jwks(self) -> str:
        """The public key as a JWKS."""
        return json.dumps({"keys": [self.jwk]})

    @property
    def pem(self) -> str:
        """The public key in PEM."""
        public = self.key.public_key()
        return public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()

    def certificate(self, authority: Signer | None = None) -> str:
        """Return the public key as a certificate in PEM, which is self-signed without an ``authority``."""
        authority, now = authority or self, datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string(f"CN={authority.key_id}"),
            subject_name=x509.Name.from_rfc4514_string(f"CN={self.key_id}"),
            public_key=self.key.public_key(),
            serial_number=1,
            not_valid_before=now,
            not_valid_after=now + datetime.timedelta(days=1),
        )
        return builder.sign(authority.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()

    def sign(self, headers: dict[str, Any] | None = None, **claims: Any) -> str:
        """Return a JWT for the subject ``web`` that is valid for ten minutes. A claim of ``None`` is left out."""
        claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "web", "exp": int(time.time()) + 600, **claims}
        payload = json.dumps({name: value for name, value in claims.items() if value is not None}).encode()
        key = jwt.Key.load(self.key, self.algorithm)
        return jwt.api_jws.encode(payload, key, self.algorithm, {"kid": self.key_id, **(headers or {})})
