"""Client certificates and revocation lists from an existing certificate authority."""

import datetime
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

DAY = datetime.timedelta(days=1)
PEM = serialization.Encoding.PEM


class Authority:
    """The CA in `certificate` and `key`; what it issues is written to `directory`."""

    def __init__(self, certificate: Path, key: Path, directory: Path) -> None:
        self.certificate = x509.load_pem_x509_certificate(certificate.read_bytes())
        loaded = serialization.load_pem_private_key(key.read_bytes(), None)
        assert isinstance(loaded, ec.EllipticCurvePrivateKey)
        self.key = loaded
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)

    def issue(self, subject: str, days: int = 30) -> Path:
        """A PEM file with a client certificate and its key. `subject` is as `CN=pump-1,O=Acme`."""
        key, serial = ec.generate_private_key(ec.SECP256R1()), x509.random_serial_number()
        end = datetime.datetime.now(datetime.UTC) + days * DAY
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(subject))
            .issuer_name(self.certificate.subject)
            .public_key(key.public_key())
            .serial_number(serial)
            .not_valid_before(end - (abs(days) + 1) * DAY)
            .not_valid_after(end)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
            .sign(self.key, hashes.SHA256())
        )
        private = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        path = self.directory / f"{serial:x}.pem"
        path.write_bytes(certificate.public_bytes(PEM) + private)
        return path

    def revocation_list(self, revoked: Iterable[Path] = (), issuer: x509.Name | None = None) -> bytes:
        """A CRL, as PEM, of files that `issue` returned. `issuer` replaces the CA's name."""
        now = datetime.datetime.now(datetime.UTC)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(issuer or self.certificate.subject)
            .last_update(now - DAY)
            .next_update(now + DAY)
            .add_extension(x509.CRLNumber(int(now.timestamp() * 1000)), critical=False)
        )
        for path in revoked:
            serial = x509.load_pem_x509_certificate(path.read_bytes()).serial_number
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now - DAY)
            builder = builder.add_revoked_certificate(entry.build())
        return builder.sign(self.key, hashes.SHA256()).public_bytes(PEM)
