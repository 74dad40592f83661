"""The SSH engine by its API and as files. `ssh-keygen` reads each certificate, and checks its signature."""

import base64
import subprocess
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from aspenfs import errors
from aspenfs.features.access.core.request import CallerIdentity, Person
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.secrets.core.ssh import keys
from tests.features.secrets.tree.user import as_root
from tests.support.secrets.cores import ROOT, Secrets
from tests.support.secrets.engines import ask
from tests.support.trio_loop import in_trio

KEY = keys.public_text(ed25519.Ed25519PrivateKey.generate().public_key())
P256 = keys.public_text(ec.generate_private_key(ec.SECP256R1()).public_key())
RSA = rsa.generate_private_key(65537, 2048)
USERS = {
    "key_type": "ca",
    "allow_user_certificates": True,
    "allowed_users": "ann, bob",
    "default_user": "ann",
}
HOSTS = {"key_type": "ca", "allow_host_certificates": True, "allowed_domains": "example.com"}
HOST = {"cert_type": "host"}
FORCED = {"default_critical_options": {"force-command": "date"}}


def keygen(*arguments, text=""):
    done = subprocess.run(["ssh-keygen", *arguments], input=text, capture_output=True, text=True, check=True)
    return " ".join(done.stdout.split())


def shown(certificate):
    return keygen("-L", "-f", "-", text=certificate)


async def authority(secrets=None, **config):
    secrets = secrets or await Secrets().init()
    await secrets("update", "sys/mounts/ssh", {"type": "ssh"})
    await secrets("update", "ssh/config/ca", config or {"key_type": "ed25519"})
    return secrets


async def signed(secrets, role, request, caller=ROOT):
    await secrets("update", "ssh/roles/r", role)
    answer = await secrets("update", "ssh/sign/r", {"public_key": KEY, **request}, caller=caller)
    return answer.data["signed_key"]


@in_trio
async def test_a_certificate_names_the_holder_of_the_token():
    secrets = await authority()
    token = (await secrets("update", "auth/token/create", {"display_name": "ann"})).auth["client_token"]
    assert 'Key ID: "vault-token-ann-' in shown(await signed(secrets, USERS, {}, CallerCredentials(token)))


@in_trio
async def test_a_certificate_says_what_the_role_allows():
    secrets = await authority()
    defaults = {"default_extensions": {"permit-pty": ""}, "allowed_extensions": "permit-user-rc"}
    for role, request, expected in [
        (USERS, {}, "Principals: ann Critical Options: (none) Extensions: (none)"),
        (USERS, {"valid_principals": "bob,ann"}, "Principals: ann bob Critical"),
        (USERS, {}, 'Key ID: "vault-uid-0-'),
        (USERS | {"allowed_users": "*"}, {"valid_principals": "eve"}, "Principals: eve Critical"),
        (USERS | {"default_user": "", "allow_empty_principals": True}, {}, "Principals: (none)"),
        (USERS | defaults, {}, "Extensions: permit-pty"),
        (USERS | defaults, {"extensions": {"permit-user-rc": ""}}, "Extensions: permit-user-rc"),
        (USERS | FORCED, {"critical_options": {"source-address": "::1"}}, "command date source-address ::1"),
        (USERS | {"key_id_format": "{{role_name}}-x"}, {}, 'Key ID: "r-x"'),
        (USERS | {"allow_user_key_ids": True}, {"key_id": "mine"}, 'Key ID: "mine"'),
        (USERS | {"allowed_user_key_lengths": {"ec": [256]}}, {"public_key": P256}, "nistp256-cert"),
        (USERS | {"allowed_user_key_lengths": {"ed25519": 0}}, {}, "user certificate"),
        (
            HOSTS | {"allow_subdomains": True},
            HOST | {"valid_principals": "a.example.com"},
            "host certificate",
        ),
        (HOSTS | {"allow_bare_domains": True}, HOST | {"valid_principals": "example.com"}, ": example.com"),
    ]:
        assert expected in shown(await signed(secrets, role, request))


@in_trio
async def test_a_request_outside_the_role_is_refused_by_name():
    secrets = await authority()
    below, certificate = HOSTS | {"allow_subdomains": True}, await signed(secrets, USERS, {})
    for role, request, cause in [
        (USERS, {"valid_principals": "ann,root"}, "root is not a valid"),
        (USERS, {"valid_principals": "*"}, "not a valid"),
        (USERS | {"default_user": "root"}, {}, "root is not a valid"),
        (USERS | {"default_user": ""}, {"valid_principals": " , "}, "empty valid principals"),
        (USERS | {"allowed_users": "*"}, {"valid_principals": "a\nb"}, "control characters"),
        (USERS, HOST, "cert_type 'host'"),
        (below, {"valid_principals": "ann"}, "cert_type 'user'"),
        (below, HOST, "empty valid principals"),
        (below, HOST | {"valid_principals": "example.com"}, "not a valid"),
        (below, HOST | {"valid_principals": "badexample.com"}, "not a valid"),
        (HOSTS | {"allow_bare_domains": True}, HOST | {"valid_principals": "a.example.com"}, "not a valid"),
        (USERS, {"extensions": {"permit-pty": ""}}, "permit-pty are not on"),
        (USERS | {"allowed_critical_options": "a"}, {"critical_options": {"b": ""}}, "allowed list: b"),
        (USERS | FORCED, {"critical_options": {"force-command": "sh"}}, "allowed list: force-command"),
        (USERS, {"key_id": "mine"}, "key_id"),
        (USERS | {"max_ttl": "1h"}, {"ttl": "61m"}, "maximum allowed 3600"),
        (USERS | {"allowed_user_key_lengths": {"rsa": 4096}}, {}, "does not allow ed25519 keys"),
        (USERS | {"allowed_user_key_lengths": {"ec": "384,521"}}, {"public_key": P256}, "ec keys of 256"),
        (USERS, {"public_key": certificate}, "or certificates"),
        (USERS, {"public_key": KEY[:40]}, "must be an OpenSSH public key"),
        (USERS | {"algorithm_signer": "rsa-sha2-256"}, {}, "needs an authority with an RSA key"),
        (USERS | {"algorithm_signer": "ssh-rsa"}, {}, "SHA-1"),
        (USERS | {"cidr_list": "10.0.0.0/8"}, {}, "cidr_list"),
        (USERS | {"default_user": "{{user}}", "default_user_template": True}, {}, "templates are unknown"),
        (USERS | {"key_id_format": "{{name}}"}, {}, "key_id_format"),
        ({"key_type": "otp", "cidr_list": "10.0.0.0/8"}, {}, "one-time passwords"),
    ]:
        with pytest.raises(errors.InvalidArgument, match=cause):
            await signed(secrets, role, request)


@in_trio
async def test_the_role_and_the_mount_bound_the_lifetime():
    secrets = await authority()
    await secrets("update", "sys/mounts/ssh/tune", {"max_lease_ttl": "2h"})
    now_s = secrets.clock.time_ns() // 10**9
    for role, request, expected in [
        ({"ttl": "5m", "not_before_duration": "1m"}, {}, (-60, 300)),
        ({"ttl": "5m"}, {"ttl": "1h"}, (-30, 3600)),
        ({"max_ttl": "1h"}, {}, (-30, 3600)),
        ({"max_ttl": "9h"}, {}, (-30, 7200)),
    ]:
        found = keys.serialization.load_ssh_public_identity(
            (await signed(secrets, USERS | role, request)).encode()
        )
        assert (found.valid_after - now_s, found.valid_before - now_s) == expected


@in_trio
async def test_a_template_gives_one_principal_or_none():
    secrets, name = await authority(), "{{identity.entity.metadata.login}}"
    role = USERS | {"allowed_users": name, "allowed_users_template": True, "allow_empty_principals": True}
    role |= {"default_user": name, "default_user_template": True}
    await secrets("update", "ssh/roles/r", role)
    _, engine, _ = await secrets.core.opened().route("ssh/sign/r")

    async def sign(user, wanted):
        data = {"public_key": KEY, "valid_principals": wanted}
        person = Person(values=frozenset({(name.strip("{}"), user)}))
        return await ask(engine, "update", "sign/r", data, CallerIdentity(name="", person=person))

    assert "Principals: ann Critical" in shown((await sign("ann", "")).data["signed_key"])
    for user in ("", "eve,root", "*", "r??t", " root"):
        for wanted in ("root", name, user, ""):
            with pytest.raises(errors.InvalidArgument, match=r"not a valid|expands to an empty name"):
                await sign(user, wanted)


@in_trio
async def test_an_imported_authority_signs_with_either_hash_and_only_its_public_key_is_open():
    public = keys.public_text(RSA.public_key())
    with pytest.raises(errors.InvalidArgument, match="does not belong"):
        await authority(private_key=keys.private_text(RSA), public_key=KEY)
    secrets = await authority(private_key=keys.private_text(RSA), public_key=public)
    for signer in ("rsa-sha2-256", "rsa-sha2-512"):
        assert f"(using {signer})" in shown(await signed(secrets, USERS | {"algorithm_signer": signer}, {}))
    with pytest.raises(errors.InvalidArgument, match="already configured"):
        await secrets("update", "ssh/config/ca")
    assert (await secrets("read", "ssh/public_key", caller=CallerCredentials())).body == public.encode()
    for verb, path in (("read", "config/ca"), ("update", "sign/r"), ("update", "public_key")):
        with pytest.raises(errors.AccessDenied):
            await secrets(verb, f"ssh/{path}", caller=CallerCredentials())


@in_trio
async def test_each_kind_of_authority_signs_security_keys():
    imported = {"private_key": keys.private_text(RSA), "public_key": keys.public_text(RSA.public_key())}
    role = USERS | {"default_extensions": [{"permit-pty": ""}, {"no-touch-required": ""}]}
    for config in ({}, imported, *({"key_type": "ec", "key_bits": bits} for bits in (256, 384, 521))):
        secrets = await authority(**config)
        for plain, body in map(str.split, (KEY, P256)):
            name, numbers = f"sk-{plain}@openssh.com", base64.b64decode(body)[4 + len(plain) :]
            wire = len(name).to_bytes(4, "big") + name.encode() + numbers + b"\0\0\0\5ssh:a"
            line = f"{name} {base64.b64encode(wire).decode()}"
            text = shown(await signed(secrets, role, {"public_key": line}))
            assert "SK-CERT " + keygen("-l", "-f", "-", text=line).split()[1] in text
            assert text.endswith("ann Critical Options: (none) Extensions: no-touch-required permit-pty")
            with pytest.raises(errors.InvalidArgument, match="public_key"):
                await signed(secrets, role, {"public_key": base64.b64encode(wire[:-1]).decode()})


def test_files_issue_and_sign_as_the_policies_allow_and_belong_to_one_user(tmp_path: Path):
    async def main(root):
        await authority(root.api)
        await root.api(
            "update", "ssh/roles/dev", USERS | {"allowed_user_key_lengths": {"ec": 384, "ed25519": []}}
        )
        await root.api("update", "ssh/roles/hosts", HOSTS | {"allow_subdomains": True})
        ann = await root.other({"ssh/issue/dev": "update", "ssh/sign/hosts": "update"})
        assert await ann.read("ssh/ca.pub") == (await root.api("read", "ssh/public_key")).body
        await ann.mkdir("ssh/roles/dev/bob")
        assert await ann.names("ssh/roles/dev") == ["bob", "sign"]
        certificate = shown((await ann.read("ssh/roles/dev/bob/id-cert.pub")).decode())
        (tmp_path / "id").touch(0o600)
        (tmp_path / "id").write_bytes(await ann.read("ssh/roles/dev/bob/id"))
        assert keygen("-l", "-f", tmp_path / "id").split()[1] in certificate
        assert "nistp384" in certificate
        await ann.write("ssh/roles/hosts/sign/a.example.com.pub", KEY.encode())
        assert await ann.names("ssh/roles/hosts/sign") == ["a.example.com-cert.pub"]
        assert "host cert" in shown((await ann.read("ssh/roles/hosts/sign/a.example.com-cert.pub")).decode())
        with pytest.raises(errors.InvalidArgument):
            await ann.mkdir("ssh/roles/dev/root")
        with pytest.raises(errors.AccessDenied):
            await ann.write("ssh/roles/dev/sign/ann.pub", P256.encode())
        with pytest.raises(errors.NotFound):
            await root.read("ssh/roles/dev/bob/id")
        await ann.rmdir("ssh/roles/dev/bob")
        await ann.unlink("ssh/roles/hosts/sign/a.example.com-cert.pub")
        assert await ann.names("ssh/roles/dev") + await ann.names("ssh/roles/hosts/sign") == ["sign"]

    as_root(main)
