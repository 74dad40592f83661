"""A local user's `kv.rewind`: single cases, and seeded histories that a model of POSIX rights judges."""

import os
import random
from contextlib import suppress
from typing import NamedTuple

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.access.core.decision import unrestricted
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.policies.rules import CAPABILITIES, DENY, AclRule
from aspenfs.features.kv.api import KVTree
from aspenfs.features.kv.service.history.rewind import UserRewinds
from aspenfs.features.kv.service.history.rewind_plan import RewindPlan
from aspenfs.features.kv.service.history.rewind_rights import RewindRights
from aspenfs.host.local_user import MountView
from aspenfs.state_machine import levels
from aspenfs.state_machine.history.attribution import Writer, WritingAs
from aspenfs.state_machine.types import delete, put
from tests.features.kv.service.rewinding import Keys
from tests.support.cluster.nodes import in_trio_without_leaks
from tests.support.sizes import sized

USER = 1000
STRANGER = 2000
SHARED_GROUP = 50
GROUPS = {USER: {USER, SHARED_GROUP}, STRANGER: {STRANGER}}
SEED = int(os.environ.get("ASPEN_TEST_SEED", "1"))


def key(name, value, mode=0o644, uid=USER, gid=None, **more):
    return put(b"k/" + name, value, 0, {"mode": mode, "uid": uid, "gid": uid if gid is None else gid, **more})


def folder(name, mode=0o755, uid=USER, gid=None):
    return put(b"d/" + name, b"", 0, {"mode": mode, "uid": uid, "gid": uid if gid is None else gid})


class UsersKeys(Keys):
    def __init__(self, **view):
        self.rules = []
        super().__init__(view=MountView(**view), subjects=self._subject)
        self.rewinds = UserRewinds(self.tree.rights)

    def _subject(self, uid, gid):
        return unrestricted(uid, gid)._replace(acl=Acl([AclPolicy("rules", self.rules)]))

    @classmethod
    async def with_folder(cls, *operations, **view):
        """Returns keys with the user's folder app/, and the revision after these operations."""
        keys = cls(**view)
        await keys.store.require_level(levels.FOLDER_HISTORY)
        await keys.write(folder(b"app/"))
        return keys, await keys.write(put(b"k/start", b""), *operations) + 1

    def restart(self):
        self.tree = KVTree(store=self.store, clock=self, view=MountView(), subjects=self._subject)
        self.rewinds = UserRewinds(self.tree.rights)

    async def call(self, before, name=b"app/", send=None, **params):
        self.items = []

        async def collect(item):
            self.items.append(item)

        given = {"key": name, "before": before, "force": True, **params}
        call = Call(given, b"", USER, send or collect, list, USER, groups=frozenset(GROUPS[USER]))
        with WritingAs(Writer(USER)):
            await self.rewinds.rewind(call)

    async def as_user(self, before, name=b"app/", **params):
        """Returns why it was refused, or nothing. A refusal must not have written."""
        revision = self.store.revision
        try:
            await self.call(before, name, **params)
        except errors.AccessDenied as error:
            refusal = str(error)
        else:
            refusal = "; ".join(item["note"] for item in self.items if item.get("action") == "failed")
        assert not refusal or self.store.revision == revision
        return refusal


# Each case has the state at the start, the later transactions, and a word of the refusal.
CASES = {
    "own edit": ([key(b"app/a", b"1")], [[key(b"app/a", b"2", 0o600)]], ""),
    "root's new key": ([], [[key(b"app/a", b"1", uid=0)]], ""),
    "root's writable key": ([key(b"app/a", b"1", 0o666, 0)], [[key(b"app/a", b"2", 0o666, 0)]], ""),
    "root's temporary file": ([], [[key(b"app/t", b"1", 0o600, 0)], [delete(b"k/app/t")]], ""),
    "root's read-only key": ([key(b"app/a", b"1", uid=0)], [[key(b"app/a", b"2", uid=0)]], "by hand"),
    "root's deleted key": ([key(b"app/a", b"1", uid=0)], [[delete(b"k/app/a")]], "by hand"),
    "a foreign group": ([key(b"app/a", b"1", gid=9)], [[delete(b"k/app/a")]], "by hand"),
    "an inherited group": (
        [folder(b"app/", 0o2755, gid=9), key(b"app/a", b"1", gid=9)],
        [[delete(b"k/app/a")]],
        "",
    ),
    "a foreign set-group-ID bit": (
        [folder(b"app/d/", 0o2755, gid=9)],
        [[folder(b"app/d/", gid=9)]],
        "by hand",
    ),
    "the sticky bit": ([folder(b"app/", 0o1777, 0)], [[key(b"app/a", b"1", uid=STRANGER)]], "by hand"),
    "a key that a stranger has now, under the sticky bit": (
        [folder(b"app/", 0o1777, 0), key(b"app/a", b"1")],
        [[key(b"app/a", b"2", uid=STRANGER)]],
        "by hand",
    ),
    "a folder that root has now": ([folder(b"app/d/")], [[folder(b"app/d/", uid=0)]], "by hand"),
    "a group that the folder does not pass on": (
        [folder(b"app/", 0o2755, gid=8), key(b"app/a", b"1", gid=9)],
        [[delete(b"k/app/a")]],
        "by hand",
    ),
    "a former maker": ([key(b"app/a", b"1", creator=STRANGER)], [[key(b"app/a", b"2")]], "by hand"),
    "a file that is a link now, in root's folder": (
        [folder(b"app/", uid=0), key(b"app/a", b"1")],
        [[key(b"app/a", b"target", type="symlink")]],
        "by hand",
    ),
    "a link that is a file now, in root's folder": (
        [folder(b"app/", uid=0), key(b"app/a", b"target", type="symlink")],
        [[key(b"app/a", b"1")]],
        "by hand",
    ),
    "a key inside root's folder of the same name": (
        [folder(b"app/d/", uid=0)],
        [[key(b"app/d", b"1", uid=0)]],
        "by hand",
    ),
    "a deleted key inside root's folder of the same name": (
        [folder(b"app/d/", uid=0), key(b"app/d", b"1")],
        [[delete(b"k/app/d")]],
        "by hand",
    ),
    "a key whose folder would return without a marker": (
        [key(b"app/d/a", b"1")],
        [[delete(b"k/app/d/a")], [folder(b"app/d/")]],
        "by hand",
    ),
    "a closed folder that would lose its marker around a key": (
        [key(b"app/d/a", b"1")],
        [[delete(b"k/app/d/a")], [folder(b"app/d/", 0o700), key(b"app/d/a", b"2")]],
        "by hand",
    ),
    "a marker that would return over root's key": (
        [folder(b"app/d/"), key(b"app/d/a", b"1", uid=0)],
        [[delete(b"d/app/d/")]],
        "by hand",
    ),
    "a new folder": ([], [[folder(b"app/d/"), key(b"app/d/a", b"1")]], ""),
    "a new key whose name begins another": ([key(b"app/ab", b"1")], [[key(b"app/a", b"1")]], ""),
    "a folder that is a key now": ([folder(b"app/d/")], [[delete(b"d/app/d/")], [key(b"app/d", b"1")]], ""),
    "a folder that can be listed but not entered": (
        [folder(b"app/d/", 0o744, 0), key(b"app/d/a", b"1")],
        [[key(b"app/d/a", b"2")]],
        "hidden",
    ),
    "the undo file of a closed key, whose name could be another's": (
        [key(b"app/.a", b"2"), key(b"app/.a.un~", b"1")],
        [[delete(b"k/app/.a.un~")], [key(b"app/.a", b"2", 0o600, 0)], [key(b"app/.a", b"2")]],
        "was moved",
    ),
    "closed for a while": (
        [key(b"app/a", b"1")],
        [[key(b"app/a", b"1", 0o600, 0)], [key(b"app/a", b"2")]],
        "could not read",
    ),
    "opened later": ([key(b"app/a", b"1", 0o622, 0)], [[key(b"app/a", b"2", 0o666, 0)]], "could not read"),
    "a closed folder": ([folder(b"app/d/", 0o711, 0)], [[key(b"app/d/a", b"1")]], "hidden"),
    "a path that was closed": ([folder(b"app/", 0o700, 0)], [[folder(b"app/")]], "was closed"),
    "moved away": (
        [folder(b"safe/", 0o700, 0), key(b"app/a", b"1")],
        [[delete(b"k/app/a"), key(b"safe/a", b"1")]],
        "was moved",
    ),
    "moved out of kv/": (
        [key(b"app/a", b"1")],
        [
            [put(b"k/app/a", b"1", 0, {"mode": 0o644, "uid": USER, "gid": USER, "leaves": 2})],
            [delete(b"k/app/a")],
        ],
        "was moved",
    ),
    "the backup of a closed key": (
        [key(b"app/a", b"2"), key(b"app/a.bak", b"1")],
        [[delete(b"k/app/a.bak")], [key(b"app/a", b"2", 0o600, 0)], [key(b"app/a", b"2")]],
        "was moved",
    ),
    "swapped private folders": (
        [folder(b"app/etc/", 0o700), key(b"app/etc/a", b"1")],
        [
            [
                delete(b"d/app/etc/"),
                delete(b"k/app/etc/a"),
                folder(b"app/old/", 0o700),
                key(b"app/old/a", b"1"),
            ],
            [delete(b"k/app/old/a")],
            [delete(b"d/app/old/")],
        ],
        "",
    ),
}


@pytest.mark.parametrize("case", CASES)
@in_trio_without_leaks
async def test_a_user_gets_the_exact_state_or_a_refusal_also_after_a_restart(case):
    start, transactions, reason = CASES[case]
    keys, first = await UsersKeys.with_folder(*start)
    wanted = rows_of(keys)
    for operations in transactions:
        await keys.write(*operations)
    keys.restart()
    refusal = await keys.as_user(first)
    assert reason in refusal if reason else (refusal, rows_of(keys)) == ("", wanted)


@in_trio_without_leaks
async def test_a_folder_does_not_return_over_a_key_that_the_user_may_not_remove():
    keys, _ = await UsersKeys.with_folder(folder(b"app/", 0o1777, 0), folder(b"app/d/"))
    first = await keys.write(delete(b"d/app/d/"))
    await keys.write(key(b"app/d", b"2", uid=0), by="root")
    assert "by hand" in await keys.as_user(first, through=first)


@in_trio_without_leaks
async def test_a_closed_folder_is_not_removed_around_a_key_that_stays():
    keys, first = await UsersKeys.with_folder()
    await keys.write(folder(b"app/d/", 0o750, 0, SHARED_GROUP))
    await keys.write(key(b"app/d/a", b"1", 0o666, 0), by="bob")
    last = await keys.write(key(b"app/d/a", b"2", 0o666, 0))
    assert await keys.as_user(first, through=last) == ""
    assert keys.values()[b"k/app/d/a"] == b"1"
    assert keys.store.get(b"d/app/d/")


@pytest.mark.parametrize(("owner", "step"), [(RewindPlan, "make"), (RewindRights, "refusals")])
@in_trio_without_leaks
async def test_a_closed_folder_stays_around_a_key_that_arrives_during_the_rollback(monkeypatch, owner, step):
    keys, first = await UsersKeys.with_folder()
    await keys.write(folder(b"app/d/", 0o750, 0, SHARED_GROUP))
    original = getattr(owner, step)

    async def overtaken(*arguments):
        monkeypatch.setattr(owner, step, original)
        result = await original(*arguments)
        await keys.write(key(b"app/d/a", b"1", uid=0), by="bob")
        return result

    monkeypatch.setattr(owner, step, overtaken)
    await keys.call(first, through=first)
    assert keys.store.get(b"d/app/d/")
    assert any(item.get("needs_root") for item in keys.items) == (step == "make")


@in_trio_without_leaks
async def test_a_closed_path_is_refused_before_its_history_is_read():
    keys, first = await UsersKeys.with_folder(folder(b"app/", 0o700, 0))
    assert "roll back" in await keys.as_user(first, b"app/a")


@in_trio_without_leaks
async def test_force_does_not_override_an_objection_about_an_unreadable_key():
    keys, _ = await UsersKeys.with_folder(key(b"app/d/a", b"1"))
    first = await keys.write(delete(b"k/app/d/a"))
    await keys.write(key(b"app/d", b"2", 0o600, 0), by="root")
    assert "could not read" in await keys.as_user(first, through=first)


@in_trio_without_leaks
async def test_a_value_that_was_moved_to_a_closed_or_denied_place_does_not_return():
    for place in (b"app/safe/", b"out/"):
        keys, first = await UsersKeys.with_folder(folder(b"app/safe/", 0o700, 0), key(b"app/a", b"1"))
        keys.rules = [AclRule(path="keys/out/*", allows=DENY)]
        await keys.write(delete(b"k/app/a"), key(place + b"a", b"1"))
        assert "was moved" in await keys.as_user(first, keep=[b"app/safe/"])


@in_trio_without_leaks
async def test_the_answer_names_only_those_staying_keys_that_the_user_can_find():
    keys, first = await UsersKeys.with_folder(folder(b"app/safe/", 0o700, 0))
    await keys.write(key(b"app/a", b"1"), key(b"app/mine", b"2"), key(b"app/safe/plans", b"3"))
    assert not await keys.as_user(first, keep=[b"app/safe/", b"app/mine"])
    assert "mine" in str(keys.items)
    assert "plans" not in str(keys.items)


@in_trio_without_leaks
async def test_the_answer_does_not_confirm_a_guess_at_a_value():
    answers = []
    for guess in (b"right", b"wrong"):
        keys, first = await UsersKeys.with_folder(key(b"app/a", b"right", 0o622, 0))
        await keys.write(key(b"app/a", guess, 0o622, 0))
        answers.append((await keys.as_user(first, dry_run=True), keys.items))
    assert answers[0] == answers[1]


@in_trio_without_leaks
async def test_the_answer_does_not_tell_which_names_a_closed_folder_had():
    keys, first = await UsersKeys.with_folder(folder(b"app/d/", 0o700, 0), key(b"app/d/was", b"1"))
    await keys.write(delete(b"k/app/d/was"), delete(b"d/app/d/"))
    answers = set()
    for name in (b"app/d/was", b"app/d/never"):
        answers |= {await keys.as_user(first, name), await keys.as_user(first, keep=[name])}
    assert len(answers) == 1


@in_trio_without_leaks
async def test_a_deny_rule_hides_a_key_or_refuses_its_change():
    keys, first = await UsersKeys.with_folder(key(b"app/a", b"1"), key(b"app/denied", b"1"))
    await keys.write(key(b"app/a", b"2"), key(b"app/denied", b"2"))
    keys.rules = [AclRule(path="keys/app/*", allows=DENY)]
    assert "a policy denies read" in await keys.as_user(first)
    keys.rules = [AclRule(path="keys/app/den*", allows=DENY)]
    assert "hidden" in await keys.as_user(first)
    assert "denied" not in str(keys.items)
    keys.rules.append(AclRule(path="keys/app/denied", allows=CAPABILITIES["read"]))
    assert "a policy denies update" in await keys.as_user(first)
    assert not await keys.as_user(first, keep=[b"app/denied"])
    assert (keys.values()[b"k/app/a"], keys.values()[b"k/app/denied"]) == (b"1", b"2")


@pytest.mark.parametrize("needed", ["create", "delete"])
@in_trio_without_leaks
async def test_a_policy_that_allows_only_updates_lets_no_key_return_or_go(needed):
    keys, first = await UsersKeys.with_folder(key(b"app/a", b"1"))
    await keys.write(delete(b"k/app/a") if needed == "create" else key(b"app/ab", b"1"))
    keys.rules = [
        AclRule(path="keys/app/a*", allows=DENY),
        *(
            AclRule(path=f"keys/app/{name}", allows=CAPABILITIES["read"] | CAPABILITIES["update"])
            for name in ("a", "ab")
        ),
    ]
    assert f"a policy denies {needed}" in await keys.as_user(first)


@pytest.mark.parametrize("view", [{"read_only": True}, {"umask": 0o022}, {"uid": USER}])
@in_trio_without_leaks
async def test_a_mount_that_changes_rights_refuses_it(view):
    keys, first = await UsersKeys.with_folder(**view)
    await keys.write(key(b"app/a", b"1"))
    assert await keys.as_user(first)


@in_trio_without_leaks
async def test_a_right_that_ends_during_a_large_rollback_ends_it():
    keys, first = await UsersKeys.with_folder()
    for number in range(300):
        await keys.write(key(b"app/%d" % number, b"v"))
    keys.before_transaction(1, lambda: keys.write(folder(b"app/", 0o700, 0), by="root"))
    revision = keys.store.revision
    await keys.call(first)
    assert keys.items[-2]["needs_root"]
    assert keys.store.revision == revision + 2  # root's, and the one that was under way


@in_trio_without_leaks
async def test_users_take_turns_and_one_who_does_not_read_delays_nobody():
    keys, first = await UsersKeys.with_folder()
    await keys.write(key(b"app/a", b"1"), key(b"app/b", b"1"))
    may_write = trio.Event()
    keys.before_transaction(1, may_write.wait)

    async def never_read(item):
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keys.call, first, b"app/a", never_read)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(keys.call, first, b"app/b")
        await trio.testing.wait_all_tasks_blocked()
        assert b"k/app/b" in keys.values()
        may_write.set()
        await trio.testing.wait_all_tasks_blocked()
        assert list(keys.values()) == [b"k/start"]
        nursery.cancel_scope.cancel()


# --- seeded histories ---

FOLDERS = (b"app/", b"app/d/", b"app/d/e/", b"app/f/", b"out/")
NAMES = tuple(place + name for place in FOLDERS for name in (b"x", b"y"))


class Row(NamedTuple):
    value: bytes
    mode: int
    uid: int
    gid: int


def rows_of(keys):
    """Maps the names of keys and folders to their states."""
    stored = [*keys.store.range(b"d/", b"d0"), *keys.store.range(b"k/", b"k0")]
    return {
        row[2:]: Row(record.value, *(record.attributes[field] for field in Row._fields[1:]))
        for row, record in stored
        if row != b"k/start"
    }


def allows(row, uid, bits):
    return row.uid == uid or (row.mode >> 3 if row.gid in GROUPS[uid] else row.mode) & bits == bits


def parent_of(name):
    return name[: name.rfind(b"/", 0, -1) + 1]


def reaches(rows, name, uid):
    above = [row for place, row in rows.items() if place.endswith(b"/") and parent_of(name).startswith(place)]
    return all(allows(row, uid, os.X_OK) for row in above)


def readable_values(rows, uid):
    return {
        row.value
        for name, row in rows.items()
        if row.value and allows(row, uid, os.R_OK) and reaches(rows, name, uid)
    }


def random_change(chance, rows, value):
    """Returns the operations of an edit, a creation, a chmod, a chown, a removal or a rename."""
    uid = chance.choice([USER] * 7 + [0, 0, STRANGER])
    gid = chance.choice([uid] * 4 + [SHARED_GROUP, 0])
    if chance.random() < 0.3:
        name = chance.choice(FOLDERS)
        is_empty = not any(other != name and other.startswith(name) for other in rows)
        if name in rows and is_empty:
            return [delete(b"d/" + name)]
        mode = chance.choice([0o755, 0o755, 0o700, 0o711, 0o750, 0o777, 0o1777])
        return [folder(name, mode, uid, gid)] if parent_of(name) in (b"", *rows) else []
    name, other = chance.sample(NAMES, 2)
    mode = chance.choice([0o644, 0o644, 0o600, 0o640, 0o666, 0o622])
    if name not in rows:
        return [key(name, value, mode, uid, gid)] if parent_of(name) in rows else []
    row = rows[name]
    choices = [[key(name, value, *row[1:])], [key(name, row.value, mode, uid, gid)], [delete(b"k/" + name)]]
    if parent_of(other) in rows:
        choices.append([delete(b"k/" + name), key(other, *row)])
    return chance.choice(choices)


def require_no_gain(states, after):
    """`states` go from the target of an accepted rollback to the moment before it."""
    before = states[-1]
    known = readable_values(before, USER)
    for value in readable_values(after, USER) - known:
        holders = [state for state in states if any(row.value == value for row in state.values())]
        assert value in readable_values(holders[0], USER) & readable_values(holders[-1], USER)
        known.add(value)
    opened_by_hand = {name: row._replace(mode=0o777) for name, row in before.items() if row.uid == USER}
    assert readable_values(after, STRANGER) <= readable_values(before | opened_by_hand, STRANGER) | known
    for name in before.keys() | after.keys():
        old = before.get(name)
        new = after.get(name)
        if old == new:
            continue
        assert all(reaches(state, name, USER) for state in states), name
        assert all(allows(state[name], USER, os.R_OK) for state in states if name in state), name
        if old and new and old[1:] == new[1:] and allows(old, USER, os.W_OK):
            continue
        assert new is None or (new.uid == USER and new.gid in (*GROUPS[USER], old and old.gid)), name
        if not (old and new and old.uid == USER):
            parent = before.get(parent_of(name)) or after[parent_of(name)]
            assert allows(parent, USER, os.W_OK), name
            assert not (old and parent.mode & 0o1000) or USER in (old.uid, parent.uid), name


@in_trio_without_leaks
async def test_no_rollback_gives_a_user_a_value_or_a_change_beyond_their_rights():
    accepted_count = 0
    histories = sized(400, long=5_000)
    for number in range(histories):
        chance = random.Random(f"{SEED} {number}")
        keys, _ = await UsersKeys.with_folder(folder(b"app/d/"), folder(b"out/", 0o700, 0))
        revisions = []
        states = []
        while len(states) < 16:
            operations = random_change(chance, states[-1] if states else rows_of(keys), b"v%d" % len(states))
            if operations:
                revisions.append(await keys.write(*operations, by=chance.choice(["ann", "bob"])))
                states.append(rows_of(keys))
        if chance.random() < 0.5:
            keys.restart()
        start = chance.randrange(10, 15)
        is_refused = True
        with suppress(errors.NotFound):
            is_refused = await keys.as_user(revisions[start] + 1)
        if is_refused:
            continue
        accepted_count += keys.store.revision > revisions[-1]
        after = rows_of(keys)
        inside = {name: row for name, row in states[start].items() if name.startswith(b"app/")}
        outside = {name: row for name, row in states[-1].items() if not name.startswith(b"app/")}
        assert after == inside | outside, (SEED, number)
        require_no_gain(states[start:], after)
    assert histories / 10 < accepted_count < histories * 0.8
