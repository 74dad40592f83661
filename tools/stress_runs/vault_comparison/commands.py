"""The stock `vault` command and Vault Agent, as people use them, mostly with a token that may do little."""

import json
import shlex
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from tools.stress_runs.vault_comparison.servers import Server

POLICIES: Final = {
    "one": 'path "secret/data/app/db" { capabilities = ["read"] }',
    "app": """
        path "secret/+/app/*" { capabilities = ["create", "read", "update", "patch", "delete", "list"] }
        path "old/app/*" { capabilities = ["create", "read", "update", "delete", "list"] }
        path "transit/+/app" { capabilities = ["update"] }
        path "pki/issue/web" { capabilities = ["update"] }
    """,
}
TEMPLATE: Final = """
{{ with secret "secret/app/db" }}short={{ .Data.data.user }}{{ end }}
{{ with secret "secret/data/app/db" }}long={{ .Data.data.user }}{{ end }}
{{ with secret "old/app/db" }}old={{ .Data.user }}{{ end }}
{{ range secrets "secret/app/" }}name={{ . }}{{ end }}
{{ with pkiCert "pki/issue/web" "common_name=a.example.com" }}{{ .Cert }}{{ end }}
"""
RENDERED: Final = ("short=app", "long=app", "old=app", "name=db", "BEGIN CERTIFICATE")


class Use(NamedTuple):
    """`token`: root, or the name of its only policy. `keep`: a file for the output."""

    token: str
    arguments: str
    prints: str = ""
    exit_code: int = 0
    keep: str = ""


USES: Final = (
    Use("root", "status", "Version"),
    Use("root", "secrets list -detailed", "transit/"),
    Use("root", "secrets enable -path=team -version=1 -description=ours kv", "Success"),
    Use("root", "secrets tune -max-lease-ttl=100h team", "Success"),
    Use("root", "secrets move team moved", "Finished moving"),
    Use("root", "secrets disable moved", "Success"),
    Use("root", "auth enable -path=ci -max-lease-ttl=1h approle", "Success"),
    Use("root", "write auth/userpass/users/ann password=right token_policies=one", "Success"),
    Use("root", "login -no-store -method=userpass username=ann password=right", "token_meta_username"),
    Use("root", "auth tune -user-lockout-threshold=3 userpass", "Success"),
    Use("root", "auth tune -default-lease-ttl=10m ci", "Success"),
    Use("root", "auth list -detailed", "ci/"),
    Use("root", "auth disable ci", "Success"),
    Use("root", "policy write extra app.hcl", "Success"),
    Use("root", "policy read extra", "pki/issue/web"),
    Use("root", "policy list", "extra"),
    Use("root", "token create -policy=one -ttl=1h", "token_accessor"),
    Use("root", "operator key-status", "Key Term"),
    Use("root", "write -f transit/keys/app"),
    Use("root", "write pki/root/generate/internal common_name=Root key_type=ec ttl=43800h issuer_name=root"),
    Use("root", "write pki/roles/web allowed_domains=example.com allow_subdomains=true key_type=ec ttl=1h"),
    Use("root", "secrets enable -path=sub -max-lease-ttl=8760h pki", "Success"),
    Use(
        "root", "pki issue -issuer_name=sub pki/issuer/root sub common_name=Sub key_type=ec ttl=8760h", "sub"
    ),
    Use("root", "pki reissue -issuer_name=again pki/issuer/root sub/issuer/sub sub", "again"),
    Use("root", "pki verify-sign pki/issuer/root sub/issuer/sub", "true"),
    Use("root", "pki list-intermediates pki/issuer/root", "sub/issuer"),
    Use("root", "write pki/config/auto-tidy enabled=true tidy_cert_store=true"),
    Use("root", "write pki/tidy tidy_cert_store=true"),
    Use("root", "pki health-check pki", "crl_validity_period", 3),  # 3: it has warnings about the settings
    Use("app", "kv put secret/app/db user=first", "version"),
    Use("app", "kv put -mount=secret -cas=1 app/db user=app", "version"),
    Use("app", "kv patch secret/app/db user=patched", "version"),
    Use("app", "kv rollback -version=2 secret/app/db", "version"),
    Use("app", "kv get -version=1 -field=user secret/app/db", "first"),
    Use("app", "kv list secret/app", "db"),
    Use("app", "kv metadata put -max-versions=9 -custom-metadata=owner=web secret/app/db", "Success"),
    Use("app", "kv metadata patch -custom-metadata=team=a secret/app/db", "Success"),
    Use("app", "kv metadata get secret/app/db", "owner:web"),
    Use("app", "kv delete secret/app/db", "Success"),
    Use("app", "kv undelete -versions=4 secret/app/db", "Success"),
    Use("app", "kv destroy -versions=1 secret/app/db", "Success"),
    Use("app", "kv put old/app/db user=app", "Success"),
    Use("app", "kv get -field=user old/app/db", "app"),
    Use("app", "kv list old/app", "db"),
    Use("app", "write -field=ciphertext transit/encrypt/app plaintext=aGVsbG8=", "vault:v1:", keep="sealed"),
    Use("app", "write -field=plaintext transit/decrypt/app ciphertext=@sealed", "aGVsbG8="),
    Use("app", "write -field=certificate pki/issue/web common_name=a.example.com", "BEGIN CERTIFICATE"),
    Use("one", "kv get secret/app/db", "user"),
    Use("one", "kv get -mount=secret -field=user app/db", "app"),
    Use("one", "kv get -wrap-ttl=1m secret/app/db", "wrapping_token"),
    Use("one", "kv get secret/app/other", "permission denied", 2),
    Use("one", "kv put secret/app/db user=mine", "permission denied", 2),
    Use("one", "kv get old/app/db", "403", 2),
    Use("one", "token lookup", "policies"),
    Use("one", "token capabilities secret/data/app/db", "read"),
    Use("one", "token renew -increment=1h", "token_duration"),
    Use("one", "token revoke -self", "Success"),
    Use("one", "kv get secret/app/db", "403", 2),
    Use("root", "write auth/approle/role/app token_policies=app token_ttl=1h", "Success"),
    Use("root", "read -field=role_id auth/approle/role/app/role-id", keep="role-id"),
    Use("root", "write -f -field=secret_id auth/approle/role/app/secret-id", keep="secret-id"),
)
LOGINS: Final = {
    "approle": {"role_id_file_path": "role-id", "secret_id_file_path": "secret-id"},
    "token_file": {"token_file_path": "app.token"},
}


def failures(program: str, server: Server, root: str) -> Iterator[str]:
    """Runs every use against an open server, and describes those that do not end as expected."""
    with tempfile.TemporaryDirectory(prefix="aspen-vault-") as name:
        home, tokens = Path(name), {"root": root, "": ""}
        for policy, text in POLICIES.items():
            server.ask("PUT", f"sys/policies/acl/{policy}", root, policy=text)
            made = server.ask("POST", "auth/token/create", root, policies=[policy])
            tokens[policy] = made["auth"]["client_token"]
            (home / f"{policy}.hcl").write_text(text)
            (home / f"{policy}.token").write_text(tokens[policy])

        def run(use: Use) -> Iterator[str]:
            environment = server.environment(home) | {"VAULT_TOKEN": tokens[use.token]}
            command = [program, *shlex.split(use.arguments)]
            try:
                done = subprocess.run(
                    command,
                    cwd=home,
                    env=environment,
                    capture_output=True,
                    text=True,
                    timeout=90,
                    check=False,
                )
            except subprocess.TimeoutExpired:
                yield f"vault {use.arguments}: did not end"
                return
            output = done.stdout + done.stderr
            if use.keep:
                (home / use.keep).write_text(done.stdout)
            if done.returncode != use.exit_code or use.prints not in output or "are unknown" in output:
                expected = f"exit code {use.exit_code} and {use.prints!r}"
                yield f"vault {use.arguments}: expected {expected}, got {done.returncode}:\n{output[-800:]}"

        for use in USES:
            yield from run(use)
        for login in LOGINS:
            rendered = home / f"{login}.txt"
            (home / "agent.json").write_text(json.dumps(_agent(login, rendered)))
            yield from run(Use("", "agent -config=agent.json -exit-after-auth"))
            text = rendered.read_text() if rendered.exists() else ""
            if missing := [part for part in RENDERED if part not in text]:
                yield f"Vault Agent with {login}: the rendered template lacks {', '.join(missing)}"


def _agent(login: str, rendered: Path) -> dict[str, object]:
    return {
        "auto_auth": {"method": [{"type": login, "exit_on_err": True, "config": LOGINS[login]}]},
        "vault": {"retry": {"num_retries": 1}},
        "template_config": {"exit_on_retry_failure": True},
        "template": [{"contents": TEMPLATE, "destination": str(rendered)}],
    }
