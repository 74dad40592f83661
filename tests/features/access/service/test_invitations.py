"""An invitation's link sets a password once, and every event that should end it does."""

from contextlib import suppress

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.access.core.logins import challenge, userpass
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.system.status import NodeDescription
from aspenfs.features.access.service import invitations, revocation
from aspenfs.host.system import SystemEntropy
from tests.support.secrets import totp
from tests.support.secrets.cores import ROOT, Secrets
from tests.support.secrets.engines import run
from tests.support.secrets.memory_trail import Trail
from tests.support.secrets.people import rule, suspend_commits

FAR = CallerCredentials(remote="192.0.2.1")
ANN = "auth/userpass/users/ann"
CHOSEN = "her own password"


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(userpass, "MEMORY_KIB", 8)


class Office(Secrets):
    """The administrator `boss` has invited ann."""

    async def start(self):
        await self.init()
        await self("update", "sys/auth/userpass", {"type": "userpass"})
        await self("update", "sys/policy/all", {"policy": rule("*", "create", "read", "update")})
        await self("update", "auth/userpass/users/boss", {"password": CHOSEN, "policies": "all"})
        auth = await self.log_in("boss")
        await self("update", f"identity/entity/id/{auth['entity_id']}", {"name": "boss"})
        self.boss = CallerCredentials(auth["client_token"])
        await self.invite("invite", self.boss)
        return self

    async def call(self, method, name="ann", by=ROOT, **params):
        self.clock.advance_ms(1)
        result, items = await revocation.call_and_collect(
            self.core, by, f"identity.{method}", {"name": name, **params}
        )
        return {**result, "items": items}

    async def invite(self, method="invite-again", by=ROOT, name="ann"):
        _, self.secret = invitations.read_link((await self.call(method, name, by))["link"])

    async def send(self, step, **data):
        data = {"username": "ann", "secret": self.secret, **data}
        answer = await self("update", f"auth/userpass/invitation/{step}", data, caller=FAR)
        assert answer.auth is None
        return answer.data

    async def accept(self, password=CHOSEN, key="", **more):
        return await self.send(
            "accept", password=password, key=key, **{"code": key and self.code(key), **more}
        )

    def code(self, key):
        return totp.code(key, self.clock.time_ns() // 10**9)

    async def log_in(self, name="ann", password=CHOSEN, **more):
        data = {"password": password, **more}
        return (await self("update", f"auth/userpass/login/{name}", data, caller=FAR)).auth

    async def disable(self, name, is_disabled=True):
        await self("update", f"identity/entity/name/{name}", {"disabled": is_disabled})


async def refused(request, words, kind=errors.InvalidArgument):
    with pytest.raises(kind, match=words):
        await request


def test_looking_and_mistakes_use_nothing_up_and_the_trail_has_no_secret():
    async def main():
        office = await Office(entropy=SystemEntropy()).start()
        office.core.audit = trail = Trail()
        await office("update", "auth/userpass/second-factor", {"required": True})
        revision = office.store.revision
        key = (await office.send("lookup"))["key"]
        assert key != (await office.send("lookup"))["key"], "the issuer could learn the key"
        await refused(office.accept("7 chars", key), "at least 8")
        await refused(office.accept(), "is required")
        await refused(office.accept(key=key, code="1"), "not the new key's code")
        await refused(office.accept(key="AAAAAAAA"), "key: must be")
        for wrong in ({"secret": office.secret[:-1]}, {"username": "boss"}, {"username": "\ud800" * 999}):
            await refused(office.accept(key=key, **wrong), "does not work")
        assert office.store.revision == revision
        codes = (await office.accept(key=key))["recovery_codes"]
        assert challenge.id_in(await office.log_in())
        for code in (office.code(key), codes[0]):
            assert (await office.log_in(code=code))["client_token"]
            await refused(office.log_in(code=code), "used already")
        records = repr(vars(trail))
        assert "invitation.accept" in records
        assert not [one for one in (office.secret[-20:], CHOSEN, key) if one in records]

    run(main)


def test_of_simultaneous_uses_one_succeeds():
    async def main():
        office = await Office().start()
        accepted = []

        async def accept(password):
            with suppress(errors.InvalidArgument):
                await office.accept(password)
                accepted.append(password)

        suspend_commits(office.store)
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(accept, f"password {number}")
        [password] = accepted
        assert await office.log_in(password=password)

    run(main)


async def expire(office):
    office.clock.advance_ms(invitations.TTL_S * 1000)


async def suspend_and_enable(office):
    await office.disable("ann")
    await refused(office.call("invite-again"), "is disabled")
    await office.disable("ann", False)


ENDINGS = {
    "use": lambda office: office.accept("the first password"),
    "expiry": expire,
    "withdrawal": lambda office: office.call("withdraw"),
    "a newer link": lambda office: office.call("invite-again"),
    "a new password": lambda office: office("update", f"{ANN}/password", {"password": "other"}),
    "deletion": lambda office: office("delete", ANN),
    "suspension": suspend_and_enable,
    "revocation": lambda office: office.call("revoke-own"),
    "the issuer's suspension": lambda office: office.disable("boss"),
    "the issuer's loss of a policy": lambda office: office("delete", "sys/policy/all"),
    "the issuer's deletion": lambda office: office("delete", "identity/entity/name/boss"),
    "the issuer's revocation": lambda office: office.call("revoke-own", "boss"),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_an_event_voids_the_link_also_while_its_password_is_hashed(ending):
    async def main():
        waiting = []

        async def login_work(work):
            if waiting:
                await waiting.pop()(office)
            return work()

        office = await Office(login_work=login_work).start()
        waiting.append(ENDINGS[ending])
        await refused(office.accept(), "does not work")
        assert not waiting
        await refused(office.send("lookup"), "does not work")
        await refused(office.log_in(), "invalid username")

    run(main)


def test_a_link_is_a_credential_of_its_holder_and_of_its_issuer_until_it_is_used():
    async def main():
        office = await Office().start()
        label = "the link that sets the password of ann"
        assert (await office.call("preview-own"))["items"] == [label]
        assert label in (await office.call("preview-own", "boss"))["items"]
        await office.accept()
        assert (await office.call("preview-own"))["items"] == ["the password of userpass:ann"]
        assert not (await office.call("withdraw"))["withdrawn"]

    run(main)


@pytest.mark.parametrize("is_enrolled", [False, True])
def test_a_link_for_a_forgotten_password_keeps_a_second_factor_and_its_lockout(is_enrolled):
    async def main():
        office = await Office().start()
        key = (await office.send("lookup"))["key"] if is_enrolled else ""
        await office.accept("forgotten", key)
        await office.invite()
        assert await office.log_in(password="forgotten")
        for number in range(5):
            await refused(office.log_in(password=str(number)), "invalid username")
        if is_enrolled:
            await refused(office.accept(key="A" * 32), "cannot replace")
        assert (await office.accept())["locked_out"] == is_enrolled
        if is_enrolled:
            office.clock.advance_ms(16 * 60_000)
            assert challenge.id_in(await office.log_in())
        assert (await office.log_in(code=key and office.code(key)))["client_token"]

    run(main)


@pytest.mark.parametrize(
    ("policy", "may"),
    [
        (rule(f"{ANN}/password", "update"), True),
        (rule(ANN, "update"), True),
        (rule(ANN, "create", "read") + rule("identity/*", "update"), False),
        (rule("auth/*", "update") + rule(f"{ANN}*", "deny"), False),
        ('path "auth/*" { capabilities = ["update"], denied_parameters = { "password" = [] } }', False),
    ],
)
def test_issuing_and_withdrawing_need_the_right_to_set_that_password(policy, may):
    async def main():
        office = await Office().start()
        by = CallerCredentials(await office.token(policy))
        for method in ("withdraw", "invite-again"):
            request = office.call(method, "userpass:ANN", by)
            await (request if may else refused(request, "permission denied", errors.AccessDenied))

    run(main)


def test_a_second_ann_does_not_get_the_account_of_the_first():
    async def main():
        office = await Office().start()
        await office("update", "identity/entity", {"name": "cy"})
        revision = office.store.revision
        for name in ("ann", "cy"):
            await refused(office.call("invite", name, groups=["ops"]), "already", errors.AlreadyExists)
        await refused(office.call("invite", "di", ttl="999h"), "30 days")
        await refused(office.call("invite-again", "di"), "no login", errors.NotFound)
        assert office.store.revision == revision

    run(main)


def test_a_user_who_has_never_logged_in_gets_a_link():
    async def main():
        office = await Office().init()
        await office("update", "sys/auth/userpass", {"type": "userpass"})
        await office("update", ANN, {"password": "p"})
        other = (await office("update", "identity/entity", {"name": "bob"})).data["id"]
        assert (
            b"invitation" not in (await office.core.opened().identities.storage.get(f"entity/{other}")).value
        )
        await office.invite()
        await office.accept()
        assert await office.log_in()

    run(main)


def test_a_second_attempt_names_the_groups_that_an_interrupted_one_has_left():
    async def main():
        office = await Office().start()
        alias = (await office("read", "sys/auth")).data["userpass/"]["accessor"] + ":cy"
        cy = (await office("update", "identity/entity/edit", {"name": "cy", "aliases": [alias]})).data["id"]
        for group in ("ops", "web"):
            await office("update", "identity/group/edit", {"name": group, "add_ids": [cy]})
        made = await office.call("invite", "cy", groups=["Web"])
        assert made["notes"] == ["the identity cy existed already, and stays in @ops"]

    run(main)


def test_an_invitation_creates_no_group_of_administrators_without_rights():
    async def main():
        office = await Office().start()
        await refused(office.call("invite", "cy", groups=["aspen-admins"]), "aspen account admin")
        await office("update", "identity/group", {"name": "aspen-admins", "policies": "aspen-admins"})
        assert "aspen-admins" in (await office.call("invite", "cy", groups=["aspen-admins"]))["groups"]

    run(main)


@pytest.mark.parametrize("is_signed_out", [False, True])
def test_a_link_ends_when_its_issuer_leaves_the_group_that_gave_the_right(is_signed_out):
    async def main():
        office = await Office().start()
        await office("update", "auth/userpass/users/deputy", {"password": CHOSEN})
        auth = await office.log_in("deputy")
        group = "identity/group/name/chiefs"
        await office("update", group, {"policies": "all", "member_entity_ids": [auth["entity_id"]]})
        await office.invite(by=CallerCredentials(auth["client_token"]))
        if is_signed_out:
            await office("update", "auth/token/revoke", {"token": auth["client_token"]})
        assert await office.send("lookup")
        await office("update", group, {"member_entity_ids": []})
        await refused(office.accept(), "does not work")

    run(main)


def test_a_link_outlasts_a_session_but_not_the_policies_of_its_login():
    async def main():
        office = await Office().start()
        await office("update", "auth/token/revoke", {"token": office.boss.token})
        assert await office.send("lookup")
        await office("update", "auth/userpass/users/boss", {"policies": "default"})
        await refused(office.accept(), "does not work")

    run(main)


def test_a_link_ends_with_the_token_or_the_unix_rule_that_gave_the_right():
    async def main():
        office = await Office().start()
        token = await office.token(rule(ANN, "update"))
        await office("update", "auth/unix/users/desk", {"uid": 1234, "policies": "all"})
        for by, ending in (
            (CallerCredentials(token), ("update", "auth/token/revoke", {"token": token})),
            (CallerCredentials(uid=1234, gid=1234), ("delete", "auth/unix/users/desk")),
        ):
            await office.invite(by=by)
            assert await office.send("lookup")
            await office(*ending)
            await refused(office.accept(), "does not work")

    run(main)


@pytest.mark.parametrize("kind", [{"type": "batch"}, {"num_uses": 1}])
def test_no_link_is_issued_that_would_never_work(kind):
    async def main():
        office = await Office().start()
        auth = (await office("update", "auth/token/create", {"policies": ["all"], **kind})).auth
        await refused(office.invite(by=CallerCredentials(auth["client_token"])), "would not work")

    run(main)


def test_a_namesake_on_another_member_needs_a_confirmation():
    async def ask_members(names):
        on_b = [("root", 1001 if one.name == "kim" else None) for one in names]
        return {"a": [("root", None)] * len(names), "b": on_b, "c": None}

    async def scenario():
        office = await Office(node=NodeDescription(ask_members=ask_members)).start()
        with pytest.raises(errors.AlreadyExists, match="there is a Unix account kim on b, whose"):
            await office.call("invite", "kim")
        assert (await office.call("invite", "kim", same_person=True))["link"]
        assert "c has not answered" in " ".join((await office.call("invite", "lee"))["notes"])

    run(scenario)
