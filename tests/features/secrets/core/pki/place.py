"""What the tests of PKI run on: an engine over sealed storage, and those who judge what it signs."""

import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.oid import NameOID

from aspenfs.features.access.core.request import ROOT, CallerIdentity, SecretsResponse
from aspenfs.features.secrets.core.pki import PkiEngine
from tests.support.secrets.engines import Bench, ask, bench

JSON = Mapping[str, Any]


class Place:
    """A mount of the engine. The wall clock is right, since openssl uses its own."""

    def __init__(self, on: Bench | None = None, mount: bytes = b"mount--1") -> None:
        self.bench = on or bench(mount)
        if on is None:
            ahead_ms = time.time_ns() // 1_000_000 - self.bench.clock.now_ns // 1_000_000
            self.bench.clock.set_wall_ahead_ms(ahead_ms)
        self.engine = PkiEngine(self.bench.storage, self.bench.clock, self.bench.entropy)

    async def ask(
        self, operation: str, path: str, /, caller: CallerIdentity = ROOT, **data: Any
    ) -> SecretsResponse:
        return await ask(self.engine, operation, path, data, caller)

    async def write(self, path: str, /, **data: Any) -> JSON:
        """The data that is answered."""
        response = await self.ask("update", path, **data)
        assert response.status in (0, 200), response.errors
        return response.data or {}

    async def read(self, path: str) -> JSON:
        response = await self.ask("read", path)
        assert response.data is not None, response
        return response.data

    async def body(self, path: str) -> bytes:
        response = await self.ask("read", path)
        assert response.body is not None, response
        return response.body

    async def issuer_ids(self) -> dict[str, str]:
        """By common name."""
        listed = (await self.ask("list", "issuers")).data or {}
        found = {}
        for id in listed["keys"]:
            shown = certificate((await self.read(f"issuer/{id}"))["certificate"])
            found[str(shown.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)] = id
        return found

    def pass_s(self, seconds: int) -> None:
        self.bench.clock.advance_ms(seconds * 1000)

    async def with_root(self, **data: Any) -> JSON:
        """A root for ten years, and a role `web` for anything below example.com."""
        wanted = {"common_name": "Example Root", "ttl": "87600h", "key_type": "ec", **data}
        root = await self.write("root/generate/internal", **wanted)
        await self.role("web")
        return root

    async def role(self, name: str, /, **data: Any) -> JSON:
        wanted = {"key_type": "ec", "allowed_domains": "example.com", "allow_subdomains": True, "ttl": "1h"}
        return await self.write(f"roles/{name}", **{**wanted, **data})


def certificate(pem: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem.encode())


def csr(
    common_name: str = "",
    *extensions: x509.ExtensionType,
    key: Any = None,
    dns: tuple[str, ...] = (),
    subject: tuple[tuple[x509.ObjectIdentifier, str], ...] = (),
) -> str:
    """In PEM, by somebody outside."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    names = [x509.NameAttribute(oid, text) for oid, text in subject]
    if common_name:
        names.append(x509.NameAttribute(NameOID.COMMON_NAME, common_name))
    builder = x509.CertificateSigningRequestBuilder(x509.Name(names))
    if dns:
        builder = builder.add_extension(
            x509.SubjectAlternativeName([x509.DNSName(name) for name in dns]), critical=False
        )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    return builder.sign(key, algorithm).public_bytes(serialization.Encoding.PEM).decode()


class Openssl:
    """The program, in a directory of its own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def file(self, name: str, content: str | bytes) -> str:
        path = self.directory / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode() + b"\n")
        return str(path)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["openssl", *arguments],
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )

    def verify(
        self, leaf: str, roots: str, *options: str, untrusted: str = "", crl: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """`crl`: PEM; it must not list the leaf then."""
        arguments = ["-CAfile", self.file("roots.pem", roots), *options]
        if untrusted:
            arguments += ["-untrusted", self.file("untrusted.pem", untrusted)]
        if crl:
            arguments += ["-crl_check", "-CRLfile", self.file("crl.pem", crl)]
        return self.run("verify", "-x509_strict", *arguments, self.file("leaf.pem", leaf))
