"""People's SSH keys: read as they are pasted, with ssh-keygen as the judge, and found again."""

import base64
import subprocess
import textwrap
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa

from aspenfs import errors
from aspenfs.features.access.core.identity.ssh_keys import KEYS_MAX, read_key
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.forge.web.authentication import identify_entity, identify_key
from aspenfs.features.secrets.core.ssh.keys import private_text, public_text
from tests.support.secrets.engines import run
from tests.support.secrets.people import Place, new_key, suspend_commits


def security_key():
    parts = (b"sk-ssh-ed25519@openssh.com", base64.b64decode(new_key().split()[1])[-32:], b"ssh:")
    wire = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
    return f"{parts[0].decode()} {base64.b64encode(wire).decode()}"


def keygen(*arguments):
    return subprocess.run(["ssh-keygen", *arguments], capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize(
    "make", [new_key, security_key, lambda: public_text(rsa.generate_private_key(65537, 2048).public_key())]
)
def test_a_key_has_ssh_keygens_fingerprint_however_it_is_pasted(make, tmp_path):
    kind, body = make().split()
    (file := tmp_path / "key.pub").write_text(f"{kind} {body} ann at home\n")
    fingerprint, broken = keygen("-lf", file).split()[1], "\r\n".join(textwrap.wrap(body, 30))
    for pasted, title in {
        file.read_text(): "ann at home",
        f"\ufeff  {kind}\r\n{broken} ann\x1b\r\n\r\n": "ann",
        body: "",
        keygen("-ef", file).replace("\n", "\r\n"): "",
    }.items():
        key = read_key(pasted, 0)
        assert (key.fingerprint, key.text, key.title) == (fingerprint, f"{kind} {body}", title)


def test_what_is_not_one_strong_public_key_is_refused_with_the_cause():
    key = new_key()
    for pasted, cause in {
        private_text(ed25519.Ed25519PrivateKey.generate()): "private key",
        f"{key}\n{new_key()}": "one key at a time",
        public_text(rsa.generate_private_key(65537, 1024).public_key()): "2048 bits",
        key.replace("ssh-ed25519", "ssh-ed25519-cert-v01@openssh.com"): "certificate",
        key.replace("ssh-ed25519", "ssh-rsa"): "must be a complete",
        f'from="10.0.0.1" {key}': "without options",
        key[:-4]: "must be a complete",
        "AAAA é": "must be a complete",
        "": "must be a complete",
    }.items():
        with pytest.raises(errors.InvalidArgument, match=cause):
            read_key(pasted, 0)


def test_a_key_leads_to_one_person_with_their_groups_and_policies():
    async def main():
        at, key, owners = await Place().start(), read_key(new_key(), 0), []
        ann, bob = await at.entity("ann"), await at.entity("bob")
        await at.group("team", member_entity_ids=[ann, bob], policies="a")
        forge, personal = (
            SimpleNamespace(store=at.store, host=str, former_names=at.people.former_names),
            at.core.opened().personal,
        )
        service = SimpleNamespace(forge=forge, people=at.people, secrets=at.core)

        async def add(entity):
            try:
                await personal.add_key(entity, key)
                owners.append(entity)
            except errors.AlreadyExists:
                pass

        suspend_commits(at.store)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(add, ann)
            nursery.start_soon(add, bob)
        [owner] = owners
        if owner == bob:
            await personal.remove_key(bob, key.fingerprint)
            await personal.add_key(ann, key)
        for visitor in (
            await identify_key(service, key.fingerprint),
            await identify_entity(service, "Ann", "c"),
        ):
            assert visitor.who.names == {"*", "ann", "@team", "@policy:a"}
            assert [visitor.allows(SecretsOperation.READ, path) for path in "ab"] == [True, False]
        await at.write("identity/entity/merge", to_entity_id=bob, from_entity_ids=[ann])
        assert (await identify_key(service, key.fingerprint)).who.name == "bob"
        for _ in range(KEYS_MAX - 1):
            await personal.add_key(bob, read_key(new_key(), 0))
        with pytest.raises(errors.InvalidArgument, match="remove one first"):
            await personal.add_key(bob, read_key(new_key(), 0))
        await at.write("identity/entity/name/bob", disabled=True)
        with pytest.raises(errors.AccessDenied, match="disabled"):
            await identify_key(service, key.fingerprint)
        await at("delete", "identity/entity/name/bob")
        with pytest.raises(errors.AccessDenied, match="no identity has this key"):
            await identify_key(service, key.fingerprint)

    run(main)
