"""Terraform with its Vault provider: it applies, changes and destroys `main.tf`, and must find no drift."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tools.harness.conda import environment_of, installed
from tools.stress_runs.vault_comparison.servers import Server

VERSION, PROVIDER_VERSION = "1.15.5", "5.9.0"
CONFIGURATION: Final = Path(__file__).with_name("main.tf")
RESOURCES: Final = CONFIGURATION.read_text().count("\nresource ")
_LOGIN_S: Final = {"false": 10 * 3600, "true": 5 * 3600}  # the limit that each round tunes


def failures(server: Server, root: str) -> Iterator[str]:
    """Describes the steps that fail against an open server."""
    program = installed("terraform", VERSION)
    plugins = environment_of("terraform-provider-vault", PROVIDER_VERSION, "plugins") / "plugins"
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    with tempfile.TemporaryDirectory(prefix="aspen-terraform-") as home:
        shutil.copy(CONFIGURATION, home)
        environment = server.environment(Path(home)) | {
            "VAULT_TOKEN": root,
            "TF_VAR_jwt_key": key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),
            "TF_INPUT": "0",
        }

        def run(*words: str) -> Iterator[str]:
            command = [str(program), *words, "-no-color"]
            done = subprocess.run(
                command, cwd=home, env=environment, capture_output=True, text=True, timeout=600, check=False
            )
            if done.returncode:
                yield f"terraform {' '.join(words)}:\n{(done.stderr or done.stdout)[-6000:]}"

        yield from run("init", f"-plugin-dir={plugins}")
        for second, limit_s in _LOGIN_S.items():
            if failed := list(run("apply", "-auto-approve", f"-var=second={second}")):
                yield from failed
                return
            yield from run("plan", "-detailed-exitcode", f"-var=second={second}")
            # The provider drops the error of a tune request, so only a login shows its effect.
            login = server.ask("POST", "auth/tf-people/login/ann", password="a long password")
            if (lasts_s := login["auth"]["lease_duration"]) != limit_s:
                yield f"terraform: a login lasts {lasts_s} s, and not {limit_s}"
        yield from run("destroy", "-auto-approve", "-var=second=true")
    for path in ("sys/mounts", "sys/auth", "sys/policy"):
        if "tf-" in str(left := server.ask("GET", path, root)["data"]):
            yield f"terraform destroy has left something in {path}: {left}"
