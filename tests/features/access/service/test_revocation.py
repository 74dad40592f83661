"""`identity.revoke` beside requests that are under way."""

import ssl
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.access.core.identity.ssh_keys import read_key
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service.revocation import call_and_collect, identity_commands
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run
from tests.support.secrets.people import new_key, rule

PASSWORD = "auth/userpass/users/ann/password"


async def revoke(secrets, name, method="revoke"):
    ended = []
    secrets.clock.advance_ms(1)

    async def item(text):
        ended.append(text)

    call = SimpleNamespace(uid=0, gid=0, pid=None, params={"name": name}, item=item)
    return {**await identity_commands(secrets.core)[f"identity.{method}"].handler(call), "ended": str(ended)}


def test_a_stolen_token_that_is_setting_the_password_does_not_keep_it():
    async def main():
        is_slow, hashed = False, trio.Event()

        async def login_work(work):
            nonlocal is_slow
            if is_slow:
                is_slow = False
                await hashed.wait()
            return work()

        secrets = await Secrets(login_work=login_work).init()

        async def log_in(password):
            path, data = "auth/userpass/login/ann", {"password": password}
            return (await secrets("update", path, data, caller=CallerCredentials())).auth["client_token"]

        async def set_password(token):
            with pytest.raises(errors.Conflict, match="revoked"):
                await secrets("update", PASSWORD, {"password": "thief"}, token=token)

        await secrets("update", "sys/auth/userpass", {"type": "userpass"})
        await secrets("update", "sys/policy/own", {"policy": rule(PASSWORD, "update")})
        await secrets("update", "auth/userpass/users/ann", {"password": "old", "policies": "own"})
        stolen, is_slow = await log_in("old"), True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(set_password, stolen)
            await trio.testing.wait_all_tasks_blocked()
            assert not (await revoke(secrets, "ann"))["failed"]
            hashed.set()
        for password in ("old", "thief"):
            with pytest.raises(errors.InvalidArgument, match="invalid username"):
                await log_in(password)
        await secrets("update", PASSWORD, {"password": "new"})
        assert await log_in("new")

    run(main)


def test_an_unknown_number_and_the_name_of_the_root_tokens_are_refused():
    async def main():
        secrets = await Secrets().init()
        with pytest.raises(errors.NotFound, match="unknown name"):
            await revoke(secrets, "987654")
        with pytest.raises(errors.InvalidArgument, match="accessors"):
            await revoke(secrets, "token:root")

    run(main)


@pytest.mark.parametrize(("uses", "kind"), [(0, "service"), (1, "service"), (0, "batch")])
def test_the_secret_ids_that_somebody_has_made_end_with_their_tokens_and_those_of_others_stay(uses, kind):
    async def main():
        secrets, made, tokens = await Secrets().init(), {}, {}
        await secrets("update", "sys/auth/userpass", {"type": "userpass"})
        await secrets("update", "sys/auth/approle", {"type": "approle"})
        role = {"role_id": "ci", "secret_id_num_uses": uses, "token_type": kind}
        await secrets("update", "auth/approle/role/ci", role)
        await secrets("update", "sys/policy/make", {"policy": rule("auth/approle/role/ci/*", "update")})

        async def log_in(path, **data):
            return (await secrets("update", path, data, caller=CallerCredentials())).auth["client_token"]

        for name in ("ann", "bob"):
            await secrets("update", f"auth/userpass/users/{name}", {"password": "p", "policies": "make"})
            token = await log_in(f"auth/userpass/login/{name}", password="p")
            made[name] = (await secrets("update", "auth/approle/role/ci/secret-id", {}, token=token)).data
            tokens[name] = await log_in("auth/approle/login", role_id="ci", secret_id=made[name]["secret_id"])
        answer = await revoke(secrets, "ann")
        with pytest.raises(errors.InvalidArgument, match="invalid role or secret ID"):
            await log_in("auth/approle/login", role_id="ci", secret_id=made["ann"]["secret_id"])
        assert uses or await log_in("auth/approle/login", role_id="ci", secret_id=made["bob"]["secret_id"])
        with pytest.raises(errors.AccessDenied, match="revoked"):
            await secrets("read", "auth/token/lookup-self", token=tokens["ann"])
        assert await secrets("read", "auth/token/lookup-self", token=tokens["bob"])
        assert not answer["failed"]

    run(main)


class Chains(Secrets):
    """Ann and bob, who may do everything, as may the roles ci and batch."""

    async def start(self):
        await self.init()
        for path, data in {
            "sys/auth/userpass": {"type": "userpass"},
            "sys/auth/approle": {"type": "approle"},
            "pki/root/generate/internal": {"common_name": "Root", "key_type": "ec", "ttl": "9h"},
            "pki/roles/web": {"allow_any_name": True, "key_type": "ec", "ttl": "1h"},
            "sys/policy/all": {"policy": rule("*", "create", "update")},
            "auth/token/roles/other": {"allowed_entity_aliases": "other"},
            "auth/approle/role/ci": {"role_id": "ci", "policies": "all"},
            "auth/approle/role/batch": {"role_id": "batch", "policies": "all", "token_type": "batch"},
            "auth/userpass/users/ann": {"password": "p", "policies": "all"},
            "auth/userpass/users/bob": {"password": "p", "policies": "all"},
        }.items():
            await self("update", path, data)
        return self

    async def token(self, path, by=None, **data):
        return (await self("update", path, data, caller=CallerCredentials(by))).auth["client_token"]

    async def secret_id(self, token, role="ci", **data):
        return (await self("update", f"auth/approle/role/{role}/secret-id", data, token=token)).data

    async def log_in(self, made, role="ci"):
        return await self.token("auth/approle/login", role_id=role, secret_id=made["secret_id"])

    async def step(self, token, role="ci"):
        """Returns a token from a spent secret ID."""
        return await self.log_in(await self.secret_id(token, role, num_uses=1), role)

    async def identity(self, token):
        return await self.core.opened().tokens.authenticate(token)

    async def is_valid(self, token):
        try:
            return bool(await self.identity(token))
        except errors.AccessDenied:
            return False


@pytest.mark.parametrize("between", ["nothing", "a child", "another name", "a batch token"])
def test_what_descends_from_a_secret_id_ends_as_if_its_creator_had_made_it(between):
    async def make(name):
        token = await secrets.step(await secrets.token(f"auth/userpass/login/{name}", password="p"))
        first, opened = token, secrets.core.opened()
        if between == "a child":
            token = await secrets.token("auth/token/create", token)
        elif between == "another name":
            token = await secrets.token("auth/token/create/other", token, entity_alias="other")
        elif between == "a batch token":
            token = await secrets.step(token, "batch")
        token = await secrets.step(token)
        await secrets("update", "auth/token/revoke-self", token=first)  # no row is left of the first steps
        who, key = await secrets.identity(token), read_key(new_key(), 0)
        await opened.personal.add_key(who.person.id, key, who.makers)
        personal = await opened.personal_tokens.create(who, [who.person.id], {}, {"name": name}, 0)
        wrapped = await secrets.core.request(
            CallerCredentials(token), SecretsOperation.UPDATE, "sys/wrapping/wrap", {"a": "b"}, wrap_ttl_s=60
        )
        issued = await secrets("update", "pki/issue/web", {"common_name": name}, token=token)
        secret_id = await secrets.secret_id(token)
        names = [who.token, key.fingerprint, personal.token.accessor, wrapped.wrap_info["accessor"]]
        names += [issued.data["serial_number"], secret_id["secret_id_accessor"]]
        return names, [token, personal.auth["client_token"], await secrets.step(token, "batch")]

    async def main():
        await secrets.start()
        (anns, ended), (bobs, kept) = await make("ann"), await make("bob")
        answer = await revoke(secrets, "ann")
        assert [one for one in anns + bobs if one in answer["ended"]] == anns
        assert [one for one in ended + kept if await secrets.is_valid(one)] == kept
        assert not answer["failed"]
        again = (await revoke(secrets, "ann"))["ended"]
        assert not [one for one in anns if one in again]

    secrets = Chains()
    run(main)


def test_a_token_under_another_name_does_not_hide_who_has_made_a_secret_id():
    async def main():
        secrets = await Chains().start()
        ann = await secrets.token("auth/userpass/login/ann", password="p")
        token = await secrets.step(await secrets.token("auth/token/create/other", ann, entity_alias="other"))
        await revoke(secrets, "ann")
        assert not await secrets.is_valid(token)

    run(main)


def test_a_server_that_keeps_replacing_its_secret_id_has_a_bounded_lineage_with_its_first_maker():
    async def main():
        secrets, sizes = await Chains().start(), []
        first = token = await secrets.token("auth/userpass/login/ann", password="p")
        for _ in range(40):
            token = await secrets.step(token)
            sizes.append(len((await secrets.identity(token)).makers))
        assert sizes[-1] == sizes[-2]
        batch = await secrets.step(token, "batch")
        await revoke(secrets, (await secrets.identity(first)).token)
        assert not await secrets.is_valid(token)
        assert not await secrets.is_valid(batch)

    run(main)


def test_the_first_commit_of_a_revocation_stops_all_descendants_from_making_successors():
    async def main():
        secrets = await Chains().start()
        ann = await secrets.token("auth/userpass/login/ann", password="p")
        made = await secrets.secret_id(token := await secrets.step(ann))
        secrets.clock.advance_ms(1)
        await secrets.core.opened().tokens.rows.void_unstored((await secrets.identity(ann)).marks[0])
        assert not await secrets.is_valid(token)
        with pytest.raises(errors.InvalidArgument, match="invalid role or secret ID"):
            await secrets.log_in(made)

    run(main)


class Certificates(Chains):
    """With logins by the certificates of pki/, as the roles service and batch."""

    async def start(self):
        await super().start()
        await self("update", "sys/auth/cert", {"type": "cert"})
        root = (await self("read", "pki/cert/ca")).data["certificate"]
        for kind in ("service", "batch"):
            role = {"certificate": root, "policies": "all", "token_type": kind}
            await self("update", f"auth/cert/certs/{kind}", role)
        return self

    async def certificate(self, token):
        issued = await self("update", "pki/issue/web", {"common_name": "web"}, token=token)
        return ssl.PEM_cert_to_DER_cert(issued.data["certificate"])

    async def show(self, certificate, role="service"):
        caller = CallerCredentials(certificates=(certificate,))
        return (await self("update", "auth/cert/login", {"name": role}, caller=caller)).auth["client_token"]


def test_the_logins_of_a_certificate_end_with_its_requester_and_those_of_a_namesake_stay():
    async def make(name):
        made = await secrets.certificate(await secrets.token(f"auth/userpass/login/{name}", password="p"))
        token = await secrets.show(made)
        later = await secrets.show(await secrets.certificate(token))
        return [token, later, await secrets.step(token), await secrets.show(made, "batch")]

    async def main():
        await secrets.start()
        ended, kept = await make("ann"), await make("bob")
        accessors = [(await secrets.identity(one)).token for one in ended[:3]]
        answer = await revoke(secrets, "ann")
        assert [one for one in ended + kept if await secrets.is_valid(one)] == kept
        assert all(one in answer["ended"] for one in accessors)
        assert len(set(answer["left"])) == len(answer["left"])
        secrets.clock.advance_ms(1)
        await secrets("update", PASSWORD, {"password": "p"})
        assert all([await secrets.is_valid(one) for one in await make("ann")])  # although they are backdated

    secrets = Certificates()
    run(main)


def test_a_preview_ends_nothing_and_the_sparing_form_leaves_machines_all_that_they_need():
    async def main():
        secrets = await Certificates().start()
        ann = await secrets.token("auth/userpass/login/ann", password="p")
        await secrets("update", "auth/userpass/users/ann", {"token_type": "batch"})
        own = [ann, await secrets.token("auth/userpass/login/ann", password="p")]
        secret_id, certificate = await secrets.secret_id(ann), await secrets.certificate(ann)
        servers = [await secrets.log_in(secret_id), await secrets.step(ann, "batch")]
        assert secret_id["secret_id_accessor"] in (await revoke(secrets, "ann", "preview"))["ended"]
        shown = await revoke(secrets, "ann", "preview-own")
        assert all([await secrets.is_valid(one) for one in own + servers])
        assert all(one in str(shown["spared"]) for one in ("(CN=web)", "(approle) of approle:ci"))
        done = await revoke(secrets, "ann", "revoke-own")
        assert (len(done["spared"]), done["spared"], done["left"]) == (3, shown["spared"], shown["left"])
        servers += [await secrets.log_in(secret_id), await secrets.show(certificate)]
        assert [one for one in own + servers if await secrets.is_valid(one)] == servers
        await revoke(secrets, "cert:web", "revoke-own")
        with pytest.raises(errors.InvalidArgument):
            await secrets.show(certificate)

    run(main)


def test_a_certificate_that_logs_in_during_a_revocation_keeps_no_token():
    async def main():
        secrets, tokens = await Certificates().start(), []
        made = await secrets.certificate(await secrets.token("auth/userpass/login/ann", password="p"))
        pki = secrets.core.opened().mounts.engine((await secrets.core.opened().mounts.find("pki/ca"))[0])
        requested_by = pki.requested_by

        async def log_in_first(marks):
            secrets.clock.advance_ms(1)
            if not tokens:
                tokens.extend([await secrets.show(made), await secrets.show(made, "batch")])
            return await requested_by(marks)

        pki.requested_by = log_in_first
        await revoke(secrets, "ann")
        assert [await secrets.is_valid(one) for one in tokens] == [False, False]

    run(main)


@pytest.mark.parametrize("steps", [29, 30])
def test_a_revocation_by_accessor_ends_all_descendants_or_is_refused_with_a_name_that_does(steps):
    async def main():
        secrets = await Chains().start()
        token = await secrets.token("auth/userpass/login/ann", password="p")
        for _ in range(steps):
            token = await secrets.step(token)
        last = await secrets.step(await secrets.step(token))
        accessor = (await secrets.identity(token)).token
        if steps == 30:
            with pytest.raises(errors.InvalidArgument, match="`aspen identity revoke approle:ci`"):
                await revoke(secrets, accessor)
            await revoke(secrets, "approle:ci")
        else:
            assert "child tokens" in str((await revoke(secrets, accessor))["left"])
        assert [await secrets.is_valid(one) for one in (token, last)] == [False, False]

    run(main)


@pytest.mark.parametrize("method", ["preview-own", "revoke-own", "revoke"])
def test_a_leased_certificate_is_reported_to_end_with_its_token(method):
    async def main():
        secrets, serials = await Chains().start(), []
        await secrets("patch", "pki/roles/web", {"generate_lease": True})
        ann = await secrets.token("auth/userpass/login/ann", password="p")
        for token in (ann, await secrets.step(ann)):
            issued = await secrets("update", "pki/issue/web", {"common_name": "web"}, token=token)
            serials.append(issued.data["serial_number"])
        answer = await revoke(secrets, "ann", method)
        assert [answer["ended"].count(one) for one in serials] == [1, method == "revoke"]
        assert [str(answer["spared"]).count(one) for one in serials] == [0, method != "revoke"]
        ended = [bool((await secrets("read", f"pki/cert/{one}")).data["revocation_time"]) for one in serials]
        assert ended == [method != "preview-own", method == "revoke"]

    run(main)


def test_the_orphans_that_somebody_has_made_stay_and_are_named():
    async def main():
        secrets, orphans = await Chains().start(), []
        for name in ("ann", "bob"):
            login = await secrets.token(f"auth/userpass/login/{name}", password="p")
            orphans.append(await secrets.token("auth/token/create-orphan", login))
            orphans.append(await secrets.token("auth/token/create-orphan", orphans[-1]))
        left = str((await revoke(secrets, "ann"))["left"])
        assert [one for one in orphans if (await secrets.identity(one)).token in left] == orphans[:2]

    run(main)


def test_revoking_and_seeing_accessors_need_sudo():
    async def main():
        secrets = await Chains().start()
        ann = await secrets.token("auth/userpass/login/ann", password="p")
        bob = CallerCredentials(await secrets.token("auth/userpass/login/bob", password="p"))
        for method in ("preview", "revoke"):
            with pytest.raises(errors.AccessDenied, match="sudo"):
                await call_and_collect(secrets.core, bob, f"identity.{method}", {"name": "ann"})
        found, _ = await call_and_collect(
            secrets.core, bob, "identity.resolve", {"name": "ann", "with_tokens": True}
        )
        assert (found["tokens"], await secrets.is_valid(ann)) == ([], True)

    run(main)


def test_a_login_whose_password_ends_before_its_token_is_stored_gets_none(monkeypatch):
    async def main():
        secrets = await Chains().start()
        rows = secrets.core.opened().tokens.rows
        add, before = rows.add, rows.accessors()

        async def add_late(*arguments):
            await revoke(secrets, "ann")
            return await add(*arguments)

        monkeypatch.setattr(rows, "add", add_late)
        with pytest.raises(errors.InvalidArgument, match="invalid username"):
            await secrets.token("auth/userpass/login/ann", password="p")
        assert rows.accessors() == before

    run(main)


@pytest.mark.parametrize("method", ["preview", "revoke-own", "revoke"])
def test_the_intermediate_cas_that_somebody_has_had_signed_are_named_and_stay_valid(method):
    async def main():
        secrets = await Chains().start()
        wanted = {"common_name": "Sub", "key_type": "ec"}
        csr = (await secrets("update", "pki/intermediate/generate/exported", wanted)).data["csr"]
        serials = {}
        for name in ("ann", "bob"):
            token = await secrets.token(f"auth/userpass/login/{name}", password="p")
            wanted = {"csr": csr, "common_name": f"of-{name}", "ttl": "1h"}
            signed = await secrets("update", "pki/root/sign-intermediate", wanted, token=token)
            serials[name] = signed.data["serial_number"]
        [named] = [one for one in (await revoke(secrets, "ann", method))["left"] if "intermediate CA" in one]
        assert f"{serials['ann']} of pki/ (CN=of-ann)" in named
        await secrets("update", "pki/revoke", {"serial_number": serials["ann"]})
        assert "intermediate CA" not in str(await revoke(secrets, "ann", method))

    run(main)
