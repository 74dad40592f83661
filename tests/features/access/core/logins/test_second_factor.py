"""The rules of a second factor, with oathtool's codes."""

from contextlib import suppress

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.logins import challenge, failed_logins, userpass
from aspenfs.features.access.core.logins.challenge import Challenge
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service import revocation
from tests.support.secrets import totp
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

FAR = CallerCredentials(remote="192.0.2.1", stays_logged_in=True)
ANN, FACTOR = "auth/userpass/users/ann", "auth/userpass/second-factor"


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(userpass, "MEMORY_KIB", 8)


class Ann(Secrets):
    async def start(self, *, enrolled=True):
        await self.init()
        await self("update", "sys/auth/userpass", {"type": "userpass"})
        await self("update", ANN, {"password": "right", "token_ttl": 60})
        if enrolled:
            await self.enroll()
        return self

    async def send(self, path="auth/userpass/login/ann", **more):
        return await self("update", path, {"username": "ann", "password": "right", **more}, caller=FAR)

    async def enroll(self, **more):
        begun = (await self.send(f"{FACTOR}/enroll", **more)).data
        self.key = begun["key"]
        done = await self.finish(self.code(), begun["mfa_request_id"], f"{FACTOR}/confirm")
        assert done.auth is None
        self.recovery = done.data["recovery_codes"]

    def code(self, steps=0):
        return totp.code(self.key, self.clock.time_ns() // 10**9 + 30 * steps)

    async def begin(self):
        auth = (await self.send()).auth
        assert not auth["client_token"]
        return challenge.id_in(auth)

    async def finish(self, code, id_="", path=challenge.VALIDATE):
        return await self("update", path, challenge.answer(id_ or await self.begin(), code), caller=FAR)


async def refused(request, words):
    with pytest.raises(errors.InvalidArgument, match=words):
        await request


def test_a_code_counts_once_and_only_near_its_time():
    async def main():
        ann, tokens = await Ann().start(), []
        await refused(ann.finish(ann.code()), "used already")
        ann.clock.advance_ms(300_000)
        for wrong in (ann.code(-2), ann.code(2), "\ud800"):
            await refused(ann.finish(wrong), "wrong")

        async def log_in(code):
            with suppress(errors.InvalidArgument):
                tokens.append(challenge.token_in(await ann.send(code=code)))

        for count, code in enumerate((ann.code(-1), ann.code(1), f"\ufeff{ann.recovery[0].upper()}\r\n"), 1):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(log_in, code)
            assert len(tokens) == count
        assert "8 are left" in (await ann.finish(ann.recovery[1])).warnings[0]

    run(main)


def test_wrong_codes_lock_out_although_the_password_between_them_is_right():
    async def main():
        ann = await Ann().start()
        begun = await ann.begin()
        for _ in range(5):
            await refused(ann.finish("1"), "wrong")
        await refused(ann.finish(ann.code(1), begun), "locked out")
        assert (await ann("read", "sys/locked-users")).data["total"] == 1
        await ann("delete", f"{ANN}/second-factor")
        assert challenge.token_in(await ann.send())

    run(main)


def test_a_challenge_ends_with_its_use_its_time_or_the_password_and_cannot_be_altered():
    async def main():
        ann = await Ann().start()
        begun = Challenge.parse(await ann.begin())
        for altered in ({"key": ann.key}, {"end_s": 2**40}, {"name": "bo"}, {"accessor": "x"}):
            await refused(ann.finish(ann.code(1), begun._replace(**altered).id), "start again")
        await ann.finish(ann.recovery[0], begun.id)
        for id_ in (begun.id, "é"):
            await refused(ann.finish(ann.code(1), id_), "start again")
        begun = await ann.begin()
        await ann("update", f"{ANN}/password", {"password": "right"})
        await refused(ann.finish(ann.code(1), begun), "start again")
        begun = await ann.begin()
        ann.clock.advance_ms(600_000)
        await refused(ann.finish(ann.code(), begun), "start again")

    run(main)


def test_the_password_alone_does_not_change_a_factor_and_a_namesake_does_not_inherit_it():
    async def main():
        ann = await Ann().start()
        for path in (f"{FACTOR}/enroll", f"{FACTOR}/remove"):
            assert challenge.id_in((await ann.send(path)).auth)
            await refused(ann.send(path, code="1"), "wrong")
            await refused(ann.send(path, code=ann.code(1), password="x"), "invalid")
        former = ann.recovery
        await ann.enroll(code=former[0])
        await refused(ann.finish(former[1]), "wrong")
        await ann("delete", ANN)
        await ann("update", ANN, {"password": "right"})
        assert challenge.token_in(await ann.send())

    run(main)


def test_a_required_factor_leaves_the_password_nothing_but_the_enrolment():
    async def main():
        ann = await Ann().start(enrolled=False)
        token = challenge.token_in(await ann.send())
        await ann("update", FACTOR, {"required": True})
        await refused(ann("update", FACTOR, {"requird": True}), "true or false")
        await refused(ann.send(), "is required")
        ann.clock.advance_ms(55_000)
        await refused(ann.core.stay_logged_in(token, ""), "second factor")
        await ann.enroll()
        await refused(ann.send(f"{FACTOR}/remove", code=ann.code(1)), "is required")
        await ann("update", ANN, {"token_bound_cidrs": "10.0.0.0/8"})
        await refused(ann.send(f"{FACTOR}/enroll", code=ann.code(1)), "invalid")

    run(main)


def test_an_enrolment_does_not_replace_one_that_has_overtaken_it(monkeypatch):
    async def main():
        ann = await Ann().start(enrolled=False)
        late, owners = (await ann.send(f"{FACTOR}/enroll")).data, ann.core.opened().logins.owners
        ann.key, log_in = late["key"], owners.log_in

        async def overtaken(*given):
            monkeypatch.setattr(owners, "log_in", log_in)
            await ann.enroll()
            return await log_in(*given)

        monkeypatch.setattr(owners, "log_in", overtaken)
        await refused(ann.finish(ann.code(), late["mfa_request_id"]), "start again")
        assert challenge.token_in(await ann.finish(ann.recovery[0]))

    run(main)


def test_all_routes_that_take_a_password_share_the_limit_of_its_user(monkeypatch):
    monkeypatch.setattr(failed_logins, "BURST", 2)
    monkeypatch.setattr(failed_logins, "WAIT_NS_MAX", 0)

    async def main():
        ann = await Ann().start(enrolled=False)
        await refused(ann.send(password="1", username="other"), "invalid")
        await refused(ann.send(f"{FACTOR}/remove", password="2"), "invalid")
        with pytest.raises(errors.Overloaded):
            await ann.send(f"{FACTOR}/enroll", password="3", role="ignored")
        await refused(ann.send(f"{FACTOR}/enroll", username="bob"), "invalid")

    run(main)


def test_a_revocation_that_cannot_end_the_password_leaves_the_factor(monkeypatch):
    async def full(*_):
        raise errors.NoSpace("full")

    async def main():
        ann, root = await Ann().start(), CallerCredentials(uid=0, gid=0)
        monkeypatch.setattr(userpass.PasswordUsers, "revoke_password", full)
        await revocation.call_and_collect(ann.core, root, "identity.revoke", {"name": "userpass:ann"})
        assert await ann.begin()

    run(main)
