"""Certificates and chains with which clients log in."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.state_machine.subject import FakeClock

NOW, DAY = datetime.fromtimestamp(FakeClock().time_ns() // 10**9, UTC), timedelta(days=1)
CA = x509.BasicConstraints(True, None)


class Made:
    """A certificate with its key, and the chain that its holder shows."""

    def __init__(self, subject, signer=None, *extensions, begin=NOW - DAY, curve=ec.SECP256R1):
        self.key, self.name = ec.generate_private_key(curve()), x509.Name.from_rfc4514_string(subject)
        self.serial, by = x509.random_serial_number(), signer or self
        public = self.key.public_key()
        builder = x509.CertificateBuilder(by.name, self.name, public, self.serial, begin, begin + 2 * DAY)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=extension is CA)
        made = builder.sign(by.key, hashes.SHA256())
        self.pem = made.public_bytes(Encoding.PEM).decode()
        self.chain = (made.public_bytes(Encoding.DER), *(signer.chain if signer else ()))
