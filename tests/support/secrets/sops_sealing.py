"""What the tests of SOPS files share: a key, and the real `sops` to compare with."""

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from aspenfs.crypto.age import keys, x25519
from aspenfs.crypto.sops import creation_rules, file
from aspenfs.crypto.sops.selection import EncryptionRule
from aspenfs.host.system import SystemClock, SystemEntropy

VECTORS = Path(__file__).parents[2] / "vectors/sops"
ENTROPY, CLOCK = SystemEntropy(), SystemClock()
SOPS = Path(sys.executable).parent / "sops"

SECRETS = [bytes([number]) * 32 for number in (1, 2, 3)]
IDENTITIES = [x25519.X25519Identity(secret) for secret in SECRETS]
RECIPIENTS = [str(identity.recipient) for identity in IDENTITIES]
KEYS = [keys.secret_text(x25519.X25519Identity, secret) for secret in SECRETS]
GROUPS = 3


def sealed(plain: str | bytes, format: str = "yaml", **rules: Any) -> bytes:
    """For the first key."""
    metadata = creation_rules.metadata([creation_rules.age_group(RECIPIENTS[0])], EncryptionRule.of(rules))
    return file.encrypt(plain.encode() if isinstance(plain, str) else plain, format, metadata, ENTROPY, CLOCK)


def opened(data: bytes, format: str = "yaml") -> file.DecryptedSopsFile:
    return file.open_file(data, format, IDENTITIES[:1])


def original(
    data: bytes, command: str, format: str = "yaml", *options: str, keys: list[str] = KEYS[:1]
) -> bytes:
    """What the real `sops` makes of `data`. It has no key but `keys`, and no way to any service."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "data")
        path.write_bytes(data)
        done = subprocess.run(
            [SOPS, command, "--input-type", format, "--output-type", format, *options, path],
            env={"SOPS_AGE_KEY": "\n".join(keys), "HOME": directory, "SOPS_DISABLE_VERSION_CHECK": "1"},
            cwd=directory,
            capture_output=True,
            check=False,
        )
    assert not done.returncode, done.stderr.decode()
    return done.stdout


def grouped(plain: str) -> bytes:
    """Any two of three groups open it."""
    groups = [creation_rules.age_group(recipient) for recipient in RECIPIENTS]
    return file.encrypt(
        plain.encode(), "yaml", creation_rules.metadata(groups, EncryptionRule(), 2), ENTROPY, CLOCK
    )
