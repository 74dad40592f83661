"""Users of the host as policies name them."""

import grp
import pwd

import pytest

from aspenfs.features.forge.core.ports import NO_UID
from aspenfs.features.forge.tree.principals import CACHE_NS, PrincipalResolver


def test_a_user_has_his_names_and_groups_and_no_others() -> None:
    people = PrincipalResolver(lambda: 0, lambda: "n1")
    user = next(one for one in pwd.getpwall() if one.pw_uid and one.pw_uid != one.pw_gid)
    who = people.who(user.pw_uid)
    assert {"*", user.pw_name, str(user.pw_uid), f"@{grp.getgrgid(user.pw_gid).gr_name}"} <= who.names
    assert f"@{user.pw_uid}" not in who.names
    assert people.who(987654).names == {"*", "987654"}
    assert people.who(987654, 0).names == {"*", "987654", "@0", "@root"}


def test_the_cache_of_users_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aspenfs.features.forge.tree.principals.USERS_MAX", 2)
    people = PrincipalResolver(lambda: 0, lambda: "n1")
    root, other = people.who(0), people.who(1)
    assert people.who(0).names is root.names
    people.who(2)
    assert people.who(0).names is root.names
    assert people.who(1).names is not other.names


def test_an_account_is_looked_up_by_name_once_in_a_while() -> None:
    now_ns = 0
    people = PrincipalResolver(lambda: now_ns, lambda: "n1")
    known = people.of_account(pwd.getpwuid(1).pw_name)
    assert (known.uid, known.names) == (1, people.who(1).names)
    unknown = people.of_account("no such user")
    assert (unknown.uid, unknown.names) == (NO_UID, set())
    assert people.of_account("no such user") is unknown
    now_ns += CACHE_NS + 1
    assert people.of_account("no such user") is not unknown
