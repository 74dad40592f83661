"""Commands and pages say which group `@NAME` is, and keep a Unix namesake's roles from newcomers."""

import pytest

SMALL_LOG = True


@pytest.fixture(scope="module", autouse=True)
def accounts(tmp_path_factory):
    """The host has the accounts below, each with a group of its name."""
    directory = tmp_path_factory.mktemp("accounts")
    numbers = {"root": 0, "games": 3001, "news": 3002, "mail": 3003, "lee": 3004}.items()
    (directory / "passwd").write_text("".join(f"{name}:x:{id_}:{id_}::/:/bin/sh\n" for name, id_ in numbers))
    (directory / "group").write_text("".join(f"{name}:x:{id_}:\n" for name, id_ in numbers))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ASPEN_ACCOUNTS_DIR", str(directory))
        yield directory


def said(team, command):
    return team.sh(f"aspen {command} 2>&1 || true")


def test_a_new_role_says_that_it_means_the_people_and_how_to_name_the_unix_group(team):
    team.sh("aspen identity group mail --policies default")
    note = "@mail among the writers of post is the group of people: write @unix:mail for the Unix group"
    assert note in said(team, "forge create post --writer @mail")
    team.sh("echo 'admins = [\"admin\"]' | aspen forge policy post -")
    assert note in team.admin.get("/forge/post/-/settings").text()
    assert "not among the admins or writers" in said(team, "access check mail write forge/post")
    assert note in said(team, "forge set post --writer @mail --writer @unix:mail")
    team.sh("aspen access check mail write forge/post")
    team.sh("aspen forge policy post | aspen forge policy post -")
    assert note in said(team, "access check mail write forge/post")


@pytest.mark.parametrize("command", ["add", "invite"])
def test_a_newcomer_is_refused_whole_for_a_group_with_the_roles_of_a_unix_group(team, command):
    team.sh(f"aspen forge create payroll-{command} --reader @games")
    assert "first write @unix:games there" in said(team, f"account {command} kim --group games")
    assert not team.write("identity/lookup/entity", name="kim")["data"]


def test_a_person_gets_the_roles_of_a_unix_account_only_when_asked(team):
    team.sh("aspen forge create wire --reader news; aspen account add first")
    assert "aspen identity link news unix:news" in said(team, "identity link news userpass:news")
    team.sh("aspen account add news --same-person")


def test_a_role_with_two_groups_is_shown_and_named_at_a_removal(team, accounts):
    team.sh("aspen account add lee --same-person --group crew; aspen forge create shop --writer @crew")
    team.sh("aspen forge create depot --writer @movers; aspen identity group movers --add lee")
    with (accounts / "group").open("a") as groups:  # the Unix groups come last, so nothing could refuse them
        groups.write("crew:x:3010:lee\nmovers:x:3011:lee\n")
    both = "@movers among the writers of depot admits both the group of people and the Unix group"
    assert both in said(team, "access check lee write forge/depot")
    team.sh("echo 'admins = [\"admin\"]' | aspen forge policy depot -")
    assert both in team.admin.get("/forge/depot/-/settings").text()
    assert "still admits" not in said(team, "identity group crew --remove lee")
    kept = "@movers among the writers of depot still admits lee"
    lee = team.read("identity/entity/name/lee")["id"]
    for remove in (
        lambda: said(team, "identity group movers --remove lee"),
        lambda: team.admin.post("/groups?name=movers", {"action": "remove", "id": lee}).text(),
        lambda: team.admin.post(f"/people/{lee}", {"action": "leave", "group": "movers"}).text(),
    ):
        team.sh("aspen identity group movers --add lee")
        assert kept in remove()
        assert not team.read("identity/group/name/movers")["member_entity_ids"]
