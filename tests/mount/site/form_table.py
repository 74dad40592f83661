"""The table of the site's forms, for `test_all_forms.py`. A new form or button needs a row here.

A row names its buttons (`Button.key`), and says what they do after their subject has changed. Its function
sets up a subject, and returns how to open the form and how somebody else changes that subject.
`namesakes.py` says for each page how its subject is replaced by a namesake.
"""

import itertools
import os
from collections.abc import Callable
from enum import Enum
from functools import cached_property, partial
from typing import NamedTuple

from aspenfs.features.client_mounts.service.shares import SHARE_ID
from tests.mount.site.buttons import button_on
from tests.mount.site.team import PASSWORD, Person
from tests.support.forge.gits import commit, git, make, new_key
from tests.support.mount.file_history import take_moment
from tests.support.mount.visitors import Visitor
from tests.support.secrets import totp


class Outcome(Enum):
    CONFLICTS = "it does nothing and says so, and goes ahead at the next attempt"
    IS_REFUSED = "it does nothing, since the change has made its input invalid"
    GOES_AHEAD = "it takes effect, since it overwrites nothing, or revokes"
    ONLY_SHOWS = "it shows something, and never changes anything"
    READS = "it reads in place of writing, and conflicts rather than give what its page has not shown"


CONFLICTS, IS_REFUSED, GOES_AHEAD, ONLY_SHOWS, READS = Outcome


class Case(NamedTuple):
    """The visitor opens `address`, presses the buttons `before`, and then the row's button with `typed`.

    `typed` may be a function of the form's page. `having` chooses among several such buttons. The effect
    shows on the page that `look` returns, by default that of `address`. There, one more element has the path
    `counted`. `person` and `group` name whom the form is about, unless its visitor or its address tells that.
    """

    visitor: Visitor
    address: str
    change: Callable
    typed: dict | Callable = {}  # noqa: RUF012 - it is never changed
    before: tuple = ()
    having: str = ""
    look: Callable | None = None
    counted: str = ""
    person: str = ""
    group: str = ""


class Row(NamedTuple):
    key: str
    outcome: Outcome
    set_up: Callable


ROWS = []
_SUBJECTS = "a[@class='subject']"  # in a list of issues or patches


def row(outcome, page, *actions):
    """Adds a row for each action. The function gets a `Scene` and the action."""

    def add(function):
        ROWS.extend(Row(f"{page}: {action}", outcome, partial(function, action=action)) for action in actions)
        return function

    return add


class Scene:
    """Makes the subjects of forms. `admin` sends most forms, and `bob` changes things meanwhile."""

    def __init__(self, team, provider):
        self.team = team
        self.provider = provider
        self.admin = team.admin
        self.bob = team.person({"*": "create read update delete list sudo"}, "bob")
        self.names_by_page = {}  # of each person whose address `page_of` has returned
        self._numbers = itertools.count()

    def name(self):
        return f"name{next(self._numbers)}"

    def forget_shared(self):
        """Lets later tests make the shared subjects anew, after namesakes have replaced them."""
        for name in ("member", "app", "patch"):
            vars(self).pop(name, None)

    def by_bob(self, address, **fields):
        page = self.bob.post(address, fields)
        assert page.status == 200, page.text()
        return page

    # --- people ---

    def page_of(self, name):
        address = f"/people/{self.team.read(f'identity/entity/name/{name}')['id']}"
        self.names_by_page[address] = name
        return address

    def invited(self):
        """Returns the name and the link of a new person."""
        name = self.name()
        return name, self.team.call("identity.invite", name=name)["link"]

    def new_link(self, name):
        self.by_bob(self.page_of(name), action="invite-again", login=f"userpass:{name}")

    def new_member(self):
        name, _ = self.invited()
        return self.team.log_in(name)

    @cached_property
    def member(self):
        """A signed-in person with a password, for the rows that end neither."""
        return self.new_member()

    def log_in_again(self, person):
        return self.team.write(f"auth/userpass/login/{person.name}", password=PASSWORD)["auth"]

    def new_factor(self, person):
        """Gives somebody another second factor, and returns its recovery codes."""
        path = f"auth/userpass/users/{person.name}/second-factor"
        self.team.call("secrets.request", operation="delete", path=path, data={})
        page = person.submit(person.get("/second-factor"), "enroll", password=PASSWORD)
        page = person.submit(page, "Turn on", one_time_password=totp.code(page.text("#key")))
        return page.text("#codes").split()

    def group(self, *members):
        name = self.name()
        ids = [self.team.read(f"identity/entity/name/{member}")["id"] for member in members]
        self.team.write("identity/group", name=name, member_entity_ids=ids)
        return name

    def entity(self, **fields):
        name = self.name()
        self.team.write("identity/entity", name=name, **fields)
        return name

    def end_date(self, name, day):
        self.by_bob(self.page_of(name), action="set-end", until=day)

    # --- secrets ---

    def secret(self):
        """Returns the address of a secret with two versions, and a function that writes another."""
        name = self.name()

        def write():
            self.team.write(f"secret/data/{name}", data={"password": self.name(), "user": "app"})

        write()
        write()
        return f"/secrets/secret/{name}", write

    # --- the forge ---

    def repository(self, **settings):
        name = self.name()
        self.team.call("forge.create", name=name, admins=["admin", "bob"], **settings)
        return f"/forge/{name}/-"

    @cached_property
    def app(self):
        """The address of a repository with the branches main and next, whose work tree is `work`."""
        address = self.repository()
        self.work = make(self.team.mount.base / self.name())
        git(self.work, "remote", "add", "origin", f"{self.team.mount.mountpoint}{address[:-2]}.git")
        git(self.work, "push", "origin", "main", "main:next", "main:later")
        return address

    def branch(self):
        assert self.app
        name = self.name()
        git(self.work, "branch", name, "main")
        self.push(name)
        return name

    def push(self, branch):
        git(self.work, "switch", branch)
        commit(self.work, branch, f"first line\n{self.name()}\n")
        git(self.work, "push", "origin", branch)

    def issue(self):
        return self.by_bob(f"{self.app}/issues/new", title="An issue", body="Its text").response.url

    def new_patch(self):
        """Returns the address of Bob's patch, which has one thread, and a function that adds a revision."""
        branch = self.branch()
        address = self.by_bob(f"{self.app}/patches/new?source={branch}", title="A patch").response.url
        self.by_bob(address, action="comment", **{f"body:1:new:1:{branch.encode().hex()}": "A thread"})
        return address, partial(self.push, branch)

    @cached_property
    def patch(self):
        """`new_patch`, for the rows that leave it open."""
        return self.new_patch()

    def comment(self, address):
        return partial(self.by_bob, address, action="comment", body="By Bob")


# --- sessions and invitations ---


@row(IS_REFUSED, "sign-in", "Sign in")
def _by_password(scene, action):
    name = scene.new_member().name
    change = partial(scene.team.write, f"auth/userpass/users/{name}", password="another password")
    typed = {"username": name, "password": PASSWORD}
    return Case(Visitor(scene.team.url), "/account", change, typed, person=name)


@row(IS_REFUSED, "sign-in", "Sign in")
def _by_code(scene, action):
    person = scene.new_member()
    typed = {"one_time_password": scene.new_factor(person)[0]}
    password = ("sign-in: Sign in", {"username": person.name, "password": PASSWORD})
    change = partial(scene.new_factor, person)
    return Case(Visitor(scene.team.url), "/account", change, typed, (password,), person=person.name)


@row(IS_REFUSED, "sign-in", "Sign in with a token")
def _by_token(scene, action):
    token = scene.log_in_again(scene.member)["client_token"]
    change = partial(scene.team.write, "auth/token/revoke", token=token)
    return Case(Visitor(scene.team.url), "/account", change, {"token": token}, person=scene.member.name)


@row(ONLY_SHOWS, "sign-in", "Sign in with oidc")
def _by_provider(scene, action):
    change = partial(scene.team.write, "auth/oidc/role/staff", user_claim="sub", token_ttl="2h")
    return Case(Visitor(scene.team.url), "/account", change)


@row(GOES_AHEAD, "sign-out", "Sign out")
def _sign_out(scene, action):
    person = Person(scene.team.url, "", scene.log_in_again(scene.member)["client_token"])
    return Case(person, "/account", partial(scene.log_in_again, scene.member))


@row(ONLY_SHOWS, "invitation", "Continue")
def _open_link(scene, action):
    name, link = scene.invited()
    change = partial(scene.group, name)
    return Case(Visitor(scene.team.url), "/invitation", change, {"password_link": link}, person=name)


@row(IS_REFUSED, "invitation", "save", "without-factor")
def _accept_link(scene, action):
    def typed(page):
        code = totp.code(page.text("#key"))
        return {"new_password": PASSWORD, "repeated_password": PASSWORD, "one_time_password": code}

    name, link = scene.invited()
    before = (("invitation: Continue", {"password_link": link}),)
    look = partial(scene.admin.get, scene.page_of(name))
    change = partial(scene.new_link, name)
    return Case(Visitor(scene.team.url), "/invitation", change, typed, before, look=look, person=name)


# --- one's own account ---


def _call(person, method, **params):
    assert person.api("POST", f"/api/v1/account/{method}", params).ok


@row(CONFLICTS, "account", "set")
def _profile(scene, action):
    change = partial(_call, scene.member, "set", full_name="Theirs")
    return Case(scene.member, "/account", change, {"full_name": "Typed name"})


@row(GOES_AHEAD, "account", "add-key", "remove-key")
def _keys(scene, action):
    def add():
        _call(scene.member, "add-key", key=new_key())

    add()
    if action == "remove-key":
        return Case(scene.member, "/account", add)
    return Case(scene.member, "/account", add, {"key": new_key()}, counted="#keys//li")


@row(GOES_AHEAD, "account", "create-token", "revoke-token")
def _tokens(scene, action):
    def add():
        _call(scene.member, "create-token", name=scene.name(), read=["*"])

    add()
    if action == "revoke-token":
        return Case(scene.member, "/account", add)
    return Case(scene.member, "/account", add, {"name": "typed"}, counted="#tokens//li")


@row(GOES_AHEAD, "account", "end", "end-others")
def _sessions(scene, action):
    having = scene.log_in_again(scene.member)["accessor"] if action == "end" else ""
    return Case(scene.member, "/account", partial(scene.log_in_again, scene.member), having=having)


@row(IS_REFUSED, "account", "change-password")
def _password(scene, action):
    def change():
        theirs = dict.fromkeys(("new_password", "repeated_password"), "their new password")
        person.submit(person.get("/account"), action, user=f"userpass:{person.name}", **typed | theirs)

    person = scene.new_member()
    scene.log_in_again(person)  # which the new password ends
    typed = {"password": PASSWORD, "new_password": "my new password", "repeated_password": "my new password"}
    return Case(person, "/account", change, typed)


@row(ONLY_SHOWS, "second-factor", "enroll")
def _begin_factor(scene, action):
    change = partial(scene.log_in_again, scene.member)
    return Case(scene.member, "/second-factor", change, {"password": PASSWORD})


@row(IS_REFUSED, "second-factor", "Turn on")
def _confirm_factor(scene, action):
    def typed(page):
        return {"one_time_password": totp.code(page.text("#key"))}

    person = scene.new_member()
    before = (("second-factor: enroll", {"password": PASSWORD}),)
    return Case(person, "/second-factor", partial(scene.new_factor, person), typed, before)


@row(IS_REFUSED, "second-factor", "remove")
def _remove_factor(scene, action):
    person = scene.new_member()
    typed = {"password": PASSWORD, "one_time_password": scene.new_factor(person)[0]}
    return Case(person, "/second-factor", partial(scene.new_factor, person), typed)


# --- people and groups ---


@row(IS_REFUSED, "people", "invite")
def _invite(scene, action):
    name = scene.name()
    change = partial(scene.team.call, "identity.invite", name=name)
    return Case(scene.admin, f"/people?q={name}", change, {"name": name}, counted="#people/tbody/tr")


@row(IS_REFUSED, "person", "join")
def _join(scene, action):
    group = scene.group()
    path = f"identity/group/name/{group}"
    change = partial(scene.team.call, "secrets.request", operation="delete", path=path, data={})
    return Case(scene.admin, scene.page_of(scene.entity()), change, {"group": group})


@row(GOES_AHEAD, "person", "leave", "suspend")
def _leave_or_disable(scene, action):
    name = scene.entity()
    group = scene.group(name)
    return Case(scene.admin, scene.page_of(name), partial(scene.group, name), person=name, group=group)


@row(CONFLICTS, "person", "enable", "remove")
def _enable_or_remove(scene, action):
    name = scene.entity(disabled=True) if action == "enable" else scene.invited()[0]
    return Case(scene.admin, scene.page_of(name), partial(scene.group, name))


@row(CONFLICTS, "person", "set-end", "remove-end")
def _end_date(scene, action):
    name = scene.entity()
    scene.end_date(name, "2130-01-01")
    typed = {"until": "2130-03-03"} if action == "set-end" else {}
    return Case(scene.admin, scene.page_of(name), partial(scene.end_date, name, "2130-02-02"), typed)


@row(ONLY_SHOWS, "person", "preview", "preview-own", "end-login")
def _preview(scene, action):
    return Case(scene.admin, scene.page_of(scene.member.name), partial(scene.log_in_again, scene.member))


@row(GOES_AHEAD, "person", "revoke", "revoke-own", "end-login, yes")
def _revoke(scene, action):
    person = scene.new_member()
    question = action.replace("revoke", "preview").partition(",")[0]
    change = partial(scene.log_in_again, person)
    return Case(scene.admin, scene.page_of(person.name), change, before=((f"person: {question}", {}),))


@row(GOES_AHEAD, "person", "withdraw")
def _withdraw(scene, action):
    name, _ = scene.invited()
    return Case(scene.admin, scene.page_of(name), partial(scene.new_link, name))


@row(CONFLICTS, "person", "invite-again")
def _replace_link(scene, action):
    name, _ = scene.invited()
    return Case(scene.admin, scene.page_of(name), partial(scene.new_link, name))


@row(CONFLICTS, "person", "invite-again, yes", "invite-again, no")
def _reset_password(scene, action):
    name = scene.new_member().name
    before = (("person: invite-again", {}),)
    return Case(scene.admin, scene.page_of(name), partial(scene.new_link, name), before=before)


@row(ONLY_SHOWS, "person", "reset-factor")
def _ask_to_reset_factor(scene, action):
    person = scene.new_member()
    scene.new_factor(person)
    return Case(scene.admin, scene.page_of(person.name), partial(scene.group, person.name))


@row(CONFLICTS, "person", "reset-factor, yes", "reset-factor, no")
def _reset_factor(scene, action):
    person = scene.new_member()
    scene.new_factor(person)
    before = (("person: reset-factor", {}),)
    return Case(scene.admin, scene.page_of(person.name), partial(scene.new_factor, person), before=before)


@row(GOES_AHEAD, "person", "unlock")
def _unlock(scene, action):
    def guess():
        Visitor(scene.team.url).request("POST", f"/v1/auth/userpass/login/{name}", json={"password": "wrong"})

    name = scene.new_member().name
    for _ in range(5):
        guess()
    return Case(scene.admin, scene.page_of(name), guess)


@row(ONLY_SHOWS, "person", "preview-link")
def _preview_link(scene, action):
    return _duplicate(scene)


@row(CONFLICTS, "person", "link")
def _link(scene, action):
    return _duplicate(scene)._replace(before=(("person: preview-link", {}),))


def _duplicate(scene):
    person = scene.new_member()
    _call(person, "set", email=f"{person.name}@example.org")
    scene.provider.sign_in(person.name, f"{person.name}@example.org")
    share = partial(scene.by_bob, f"/secrets/secret/{scene.name()}?tab=access", name=person.name)
    return Case(scene.admin, scene.page_of(person.name), share)


@row(CONFLICTS, "groups", "add")
def _add_member(scene, action):
    group = scene.group()
    share = partial(scene.by_bob, f"/secrets/secret/{scene.name()}?tab=access", name=f"@{group}")
    return Case(scene.admin, f"/groups?name={group}", share, {"member": scene.entity()})


@row(GOES_AHEAD, "groups", "remove")
def _remove_member(scene, action):
    member = scene.entity()
    group = scene.group(member)
    share = partial(scene.by_bob, f"/secrets/secret/{scene.name()}?tab=access", name=f"@{group}")
    return Case(scene.admin, f"/groups?name={group}", share, person=member)


@row(GOES_AHEAD, "groups", "rename")
def _rename_group(scene, action):
    group = scene.group()
    name = scene.name()
    look = partial(scene.admin.get, f"/groups?q={name}")
    return Case(scene.admin, f"/groups?name={group}", scene.group, {"new_name": name}, look=look)


@row(CONFLICTS, "groups", "delete")
def _delete_group(scene, action):
    group = scene.group()
    join = partial(scene.team.sh, f"aspen identity group {group} --add {scene.entity()}")
    look = partial(scene.admin.get, f"/groups?q={group}")
    return Case(scene.admin, f"/groups?name={group}", join, look=look)


# --- secrets and keys ---


@row(READS, "secrets", "reveal", "edit", "download")
def _read_secret(scene, action):
    return Case(scene.admin, *scene.secret())


@row(CONFLICTS, "secrets", "delete", "erase")
def _delete_secret(scene, action):
    return Case(scene.admin, *scene.secret())


@row(CONFLICTS, "secrets", "undelete")
def _undelete(scene, action):
    def write_and_delete():
        write()
        scene.by_bob(address, action="delete")

    address, write = scene.secret()
    scene.by_bob(address, action="delete")
    return Case(scene.admin, address, write_and_delete)


@row(CONFLICTS, "secrets edit", "save")
def _edit_secret(scene, action):
    return _writing(scene, "edit", {"text.0": "typed value"})


@row(CONFLICTS, "secrets paste", "save")
def _paste(scene, action):
    return _writing(scene, "paste", {"text": "password=typed"})


@row(CONFLICTS, "secrets versions", "roll back")
def _roll_back_secret(scene, action):
    return _writing(scene, "versions", {})


def _writing(scene, tab, typed):
    address, write = scene.secret()
    look = partial(scene.admin.get, f"{address}?tab=versions")
    return Case(scene.admin, f"{address}?tab={tab}", write, typed, look=look, counted="#versions/li")


@row(GOES_AHEAD, "secrets access", "allow")
def _share(scene, action):
    address, write = scene.secret()  # a share is for all its versions, also future ones
    return Case(scene.admin, f"{address}?tab=access", write, {"name": scene.entity()})


@row(GOES_AHEAD, "secrets access", "disallow")
def _stop_sharing(scene, action):
    name = scene.entity()
    address = f"{scene.secret()[0]}?tab=access"
    scene.by_bob(address, name=name)
    with_namesake = f"{address}&account={name}&account_is_shared=yes"  # which offers the other such button
    change = partial(scene.by_bob, address, name=name, right="write")
    return Case(scene.admin, with_namesake, change, having=name)


@row(CONFLICTS, "keys", "save", "delete")
def _write_key(scene, action):
    return _key(scene, "?tab=edit", {"body": "typed value"}) if action == "save" else _key(scene, "", {})


@row(CONFLICTS, "keys history", "roll back")
def _roll_back_key(scene, action):
    return _key(scene, "?tab=history", {})._replace(counted="main//section")


def _key(scene, query, typed):
    def write():
        scene.team.write(path, value=scene.name())

    path = f"keys/{scene.name()}"
    write()
    write()
    return Case(scene.admin, f"/{path}{query}", write, typed)


# --- repositories ---


@row(IS_REFUSED, "new repository", "Create repository")
def _new_repository(scene, action):
    name = scene.name()
    change = partial(scene.team.call, "forge.create", name=name)
    look = partial(scene.admin.get, f"/forge?q={name}")
    return Case(scene.admin, "/forge/-/new", change, {"name": name}, look=look)


@row(CONFLICTS, "settings", "general", "access", "rename")
def _settings(scene, action):
    field, mine, theirs = {
        "general": ("description", "Typed text", "Their text"),
        "access": ("writers", "admin, bob", "bob"),
        "rename": ("new_name", scene.name(), scene.name()),
    }[action]
    address = f"{scene.repository()}/settings"
    change = partial(scene.by_bob, address, action=action, **{field: theirs})
    return Case(scene.admin, address, change, {field: mine})


@row(CONFLICTS, "settings", "rule", "remove-rule")
def _change_rule(scene, action):
    address = f"{scene.repository(rules=[{'refs': 'refs/heads/main', 'approvals': 1}])}/settings"

    def change():
        assert (
            button_on(scene.bob.get(address), "settings: rule").press(scene.bob, {"approvals": "2"}).status
            == 200
        )

    return Case(scene.admin, address, change, {"approvals": "17"} if action == "rule" else {})


@row(GOES_AHEAD, "settings", "rule")
def _add_rule(scene, action):
    address = f"{scene.app}/settings"
    change = partial(scene.by_bob, address, action="rule", refs="next", fast_forward="on")
    return Case(scene.admin, address, change, {"refs": "later"}, counted="#rules/ul/li")


@row(CONFLICTS, "settings", "delete")
def _delete_repository(scene, action):
    address = scene.repository()
    change = partial(scene.by_bob, f"{address}/issues/new", title="New")
    return Case(scene.admin, f"{address}/settings", change, {"confirmation": address.split("/")[2]})


# --- issues and patches ---


@row(GOES_AHEAD, "new issue", "Open issue")
def _new_issue(scene, action):
    look = partial(scene.admin.get, f"{scene.app}/issues")
    typed = {"title": "Typed title"}
    return Case(scene.admin, f"{scene.app}/issues/new", scene.issue, typed, look=look, counted=_SUBJECTS)


@row(GOES_AHEAD, "new patch", "Open patch", "Open as draft")
def _new_patch(scene, action):
    branch = scene.branch()  # its later pushes become revisions anyway
    look = partial(scene.admin.get, f"{scene.app}/patches")
    address = f"{scene.app}/patches/new?source={branch}"
    return Case(scene.admin, address, partial(scene.push, branch), look=look, counted=_SUBJECTS)


@row(ONLY_SHOWS, "new issue", "Preview")
def _preview_issue(scene, action):
    return _new_issue(scene, action)._replace(typed={"body": "Typed text"})


@row(ONLY_SHOWS, "new patch", "Preview")
def _preview_patch(scene, action):
    return _new_patch(scene, action)._replace(typed={"body": "Typed text"})


@row(ONLY_SHOWS, "item", "Preview")
def _preview_comment(scene, action):
    return _comment(scene, action)


@row(GOES_AHEAD, "item", "comment", "close", "reopen")
def _comment(scene, action):
    address = scene.issue()
    if action == "reopen":
        scene.by_bob(address, action="close")
    return Case(scene.admin, address, scene.comment(address), {"body": "Typed text"}, counted="article")


@row(CONFLICTS, "item", "edit", "edit-comment")
def _edit_text(scene, action):
    address = scene.issue()
    scene.comment(address)()
    change = partial(scene.by_bob, address, action=action, comment="1", body="Their text")
    return Case(scene.admin, address, change, {"body": "Typed text"})


@row(GOES_AHEAD, "item", "labels", "assignees", "reviewers")
def _names(scene, action):
    address, _ = scene.patch
    change = partial(scene.by_bob, address, action=action, **{action: "bob"})
    return Case(scene.admin, address, change, {action: "admin"})


@row(CONFLICTS, "item", "approve", "request-changes")
def _review(scene, action):
    return Case(scene.admin, *scene.patch, {"body": "Typed text"}, counted="article")


@row(GOES_AHEAD, "item", "withdraw")
def _withdraw_review(scene, action):
    address, push = scene.patch
    scene.admin.submit(scene.admin.get(address), "approve")
    return Case(scene.admin, address, push)


@row(CONFLICTS, "item", "dismiss")
def _dismiss(scene, action):
    def object_():
        scene.bob.submit(scene.bob.get(address), "request-changes", body=scene.name())

    address, _ = scene.patch
    object_()
    return Case(scene.admin, address, object_, having="bob")


@row(GOES_AHEAD, "item", "draft", "ready")
def _draft(scene, action):
    address, _ = scene.patch
    scene.by_bob(address, action="ready" if action == "draft" else "draft")
    return Case(scene.admin, address, scene.comment(address))


@row(GOES_AHEAD, "item", "send", "resolve", "unresolve")
def _thread(scene, action):
    address, _ = scene.patch
    scene.by_bob(address, action="resolve body:1" if action == "unresolve" else "unresolve body:1")
    change = partial(scene.by_bob, address, action="send body:1", **{"body:1": "By Bob"})
    typed = {"body:1": "Typed reply", "body": "An unsent text, so the answer is no redirect"}
    return Case(scene.admin, address, change, typed, counted="article")


@row(ONLY_SHOWS, "item", "view")
def _view(scene, action):
    address, push = scene.patch
    return Case(scene.admin, f"{address}/changes", push, {"body": "Typed text"})


@row(CONFLICTS, "item", "retarget")
def _retarget(scene, action):
    address, _ = scene.patch
    change = partial(scene.by_bob, address, action=action, new_target="next")
    return Case(scene.admin, address, change, {"new_target": "later"})


@row(CONFLICTS, "item", "merge")
def _merge(scene, action):
    return Case(scene.admin, *scene.new_patch(), {"body": "Typed text"}, counted="article")


@row(GOES_AHEAD, "item", "revert")
def _revert(scene, action):
    address, _ = scene.new_patch()
    scene.bob.submit(scene.bob.get(address), "merge")
    look = partial(scene.admin.get, f"{scene.app}/patches")
    return Case(scene.admin, address, scene.comment(address), look=look, counted=_SUBJECTS)


# --- shared files ---


def _new_share(scene):
    """Returns the address of a new share that Bob may write, and its folder in the mount."""
    name = scene.name()
    take_moment(scene.team)  # this turns the history on
    scene.team.call("share.add", path=f"files/{name}", who=["bob"], write=True)
    return f"/~files/{name}", scene.team.mount.mountpoint / "files" / name


def _save(scene, file, text):
    """Writes a file as the share's people would, and records it, for which a form would have to wait."""
    file.write_text(text)
    os.chown(file, SHARE_ID, SHARE_ID)
    take_moment(scene.team)


@row(IS_REFUSED, "files", "create")
def _create_share(scene, action):
    name = scene.name()
    change = partial(scene.team.call, "share.add", path=f"files/{name}", who=["bob"])
    return Case(scene.admin, "/~files", change, {"share_name": name, "who": "admin"}, counted="li")


@row(GOES_AHEAD, "files people", "add", "remove", "read-only")
def _change_people_of_share(scene, action):
    address, _ = _new_share(scene)
    change = partial(scene.team.call, "share.add", path=address.removeprefix("/~"), who=[scene.entity()])
    typed = {"who": "admin"} if action == "add" else {}
    return Case(scene.admin, f"{address}?tab=people", change, typed, having="" if typed else "bob")


@row(GOES_AHEAD, "files", "make-folder")
def _make_folder(scene, action):
    address, folder = _new_share(scene)
    change = partial(_save, scene, folder / "notes", "By Bob")
    return Case(scene.admin, address, change, {"folder_name": "Typed"}, counted="ul[@id='entries']/li")


@row(CONFLICTS, "files", "rename", "delete")
@row(CONFLICTS, "files versions", "restore")
def _change_file(scene, action):
    share, folder = _new_share(scene)
    for text in "First", "Second":
        _save(scene, folder / "notes", text)
    address = f"{share}/notes?tab=versions" if action == "restore" else f"{share}/notes"
    typed = {"new_name": "Typed"} if action == "rename" else {}
    look = partial(scene.admin.request, "GET", f"{share}/notes")
    return Case(scene.admin, address, partial(_save, scene, folder / "notes", "By Bob"), typed, look=look)
