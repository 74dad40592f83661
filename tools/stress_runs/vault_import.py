"""`aspen secrets import` from a real Vault with auth methods, roles, entities, groups and an SSH mount.

The same logins must get the same policies on both sides, a templated policy must reach the same secret, and a
second import must change nothing. It needs FUSE, and `vault` or `micromamba` on the PATH.
"""

import argparse
import base64
import json
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tools.stress_runs.vault_comparison import servers

ISSUER = ed25519.Ed25519PrivateKey.generate()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    pass


def run(arguments: argparse.Namespace) -> int:
    findings = list(_findings())
    print(*(f"FINDING {text}" for text in findings), f"findings: {len(findings)}", sep="\n")
    return 1 if findings else 0


def _findings() -> Iterator[str]:
    ours = servers.Server(free_port())
    mount = Mount(f"http=127.0.0.1:{ours.port},listen=127.0.0.1:{free_port()}", deadline_s=600)
    with servers.vault(servers.find_vault()) as vault, closing(mount):
        mount.start()
        mount.aspen("secrets", "init")
        _fill(vault, root := vault.open())
        command = ("secrets", "import", f"http://127.0.0.1:{vault.port}", "--token-file", "-", "--json")
        dry, first, second = (
            json.loads(mount.aspen(*command, *more, stdin=root.encode(), check=False))
            for more in (["--dry-run"], [], [])
        )
        print(json.dumps(first, indent=1))
        kinds = first.keys() - {"dry_run", "notes", "left_behind", "compared"}
        yield from (str(note) for note in first["notes"] if note["outcome"] != "left out")
        yield from (
            f"--dry-run counts other {kind}: {dry[kind]}" for kind in kinds if dry[kind] != first[kind]
        )
        if "passthrough_request_headers" not in str(first["left_behind"]):
            yield "a setting that is not imported is not named"
        if any(second[kind].keys() - {"unchanged", "left out"} for kind in kinds):
            yield f"the second import changes something: {second}"
        mount.aspen("secrets", "write", "auth/people/users/ann/password", "password=-", stdin=b"secret")
        mount.aspen("secrets", "write", "auth/approle/role/job/custom-secret-id", "secret_id=-", stdin=b"id")
        for path, body in (
            ("ci/login", {"role": "job", "jwt": _jwt("ann", ["staff"])}),
            ("ci/login", {"role": "job", "jwt": _jwt("new", [])}),
            ("ci/login", {"role": "job", "jwt": _jwt("gone", [])}),
            ("people/login/ann", {"password": "secret"}),
            ("approle/login", {"role_id": "job-id", "secret_id": "id"}),
        ):
            there, here = (_login(server, path, body) for server in (vault, ours))
            print(f"{path}: {here}")
            if there != here:
                yield f"{path}: Vault gives {there}, aspenfs {here}"


def _jwt(subject: str, groups: list[str]) -> str:
    claims = {"sub": subject, "aud": "vault", "groups": groups, "iat": int(time.time())}
    parts = [json.dumps(part).encode() for part in ({"alg": "EdDSA"}, claims | {"exp": claims["iat"] + 600})]
    signed = b".".join(base64.urlsafe_b64encode(part).rstrip(b"=") for part in parts)
    return (signed + b"." + base64.urlsafe_b64encode(ISSUER.sign(signed)).rstrip(b"=")).decode()


def _login(server: servers.Server, path: str, body: Any) -> Any:
    """The policies and the TTL of a login, and the secrets that it reads; None if it is refused."""
    reply = server.send("POST", f"/v1/auth/{path}", {}, json.dumps(body).encode())
    if reply.status != 200:
        return None
    auth = json.loads(reply.body)["auth"]
    get = partial(server.send, "GET", headers={"X-Vault-Token": auth["client_token"]}, body=b"")
    reads = [name for name in ("ann", "staff", "other") if get(f"/v1/old/{name}").status == 200]
    return sorted(auth["policies"]), auth["lease_duration"], reads


def _fill(vault: servers.Server, root: str) -> None:
    def write(path: str, /, **body: Any) -> Any:
        return vault.ask("POST", path, root, **body).get("data") or {}

    write("sys/auth/ci", type="jwt", config={"default_lease_ttl": "10m", "max_lease_ttl": "1h"})
    write("sys/auth/people", type="userpass")
    write(
        "sys/auth/people/tune",
        user_lockout_config={"lockout_threshold": "3"},
        passthrough_request_headers="X-Team",
    )
    ci, people = (vault.ask("GET", f"sys/auth/{name}", root)["data"]["accessor"] for name in ("ci", "people"))
    key = ISSUER.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    write("auth/ci/config", jwt_validation_pubkeys=[key], jwt_supported_algs=["EdDSA"])
    claims = {"user_claim": "sub", "groups_claim": "groups", "bound_claims": {"sub": ["ann", "new", "gone"]}}
    write("auth/ci/role/job", role_type="jwt", bound_audiences="vault", policies="own", **claims)
    authority = write("pki/root/generate/internal", common_name="CA", key_type="ed25519")["certificate"]
    write("auth/cert/certs/web", certificate=authority, allowed_dns_sans="*.example.com", policies="own")
    write("auth/people/users/ann", password="secret", token_policies="own", token_ttl="5m")
    write("auth/approle/role/job", role_id="job-id", policies="own", secret_id_bound_cidrs="127.0.0.1/32")
    write("auth/approle/role/job/custom-secret-id", secret_id="id")
    write("auth/token/roles/jobs", allowed_policies="own", period="1h", token_bound_cidrs="10.0.0.1")
    ann = write("identity/entity", name="ann", policies="person", metadata={"team": "a"})["id"]
    gone = write("identity/entity", name="gone", disabled=True)["id"]
    for entity, name, accessor in ((ann, "ann", ci), (ann, "ann", people), (gone, "gone", ci)):
        write("identity/entity-alias", name=name, canonical_id=entity, mount_accessor=accessor)
    staff = write("identity/group", name="staff", type="external")["id"]
    write("identity/group-alias", name="staff", canonical_id=staff, mount_accessor=ci)
    write("identity/group", name="All staff", policies="team", member_group_ids=[staff])
    write("identity/group", name="admins", policies="admin", member_entity_ids=[ann])
    templates = {"own": f"identity.entity.aliases.{ci}.name", "team": f"identity.groups.ids.{staff}.name"}
    for name, template in templates.items():
        write(f"sys/policies/acl/{name}", policy=f'path "old/{{{{{template}}}}}" {{capabilities = ["read"]}}')
    for name in ("ann", "staff", "other"):
        write(f"old/{name}", value=name)
    write("secret/data/app", data={"password": "p"})
    write("transit/keys/app", exportable=True)
    write("transit/keys/app/rotate")
    write("transit/keys/app/config", min_decryption_version=2)
    write("ssh/config/ca", key_type="ed25519")
    users = {"allowed_users": f"{{{{{templates['own']}}}}}", "allowed_users_template": True}
    write("ssh/roles/dev", key_type="ca", allow_user_certificates=True, ttl="1h", **users)
    write("ssh/roles/otp", key_type="otp", default_user="ann")
