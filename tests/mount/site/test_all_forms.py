"""Each form of the site acts once, and on the state that its page has shown. `form_table.py` lists them."""

import re
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase

import pytest

from tests.mount.site.buttons import button_on, buttons_in_templates, buttons_on
from tests.mount.site.form_table import CONFLICTS, IS_REFUSED, ONLY_SHOWS, READS, ROWS, Scene
from tests.mount.site.namesakes import NAMESAKES
from tests.mount.site.team import PASSWORD, Person
from tests.support.forge.gits import new_key
from tests.support.mount.visitors import Visitor
from tests.support.secrets import totp

SMALL_LOG = True
HAS_EXPORTS = True
# Jinja fills in both the value and the label of a button here, so only a page shows which buttons there are.
GENERIC_BUTTONS = "account code conversation diff item_parts person revocation thread_parts"


@pytest.fixture(scope="module")
def scene(shared_team, provider):
    callback = f"{shared_team.url}/sign-in/oidc/oidc"
    role = shared_team.read("auth/oidc/role/staff")
    shared_team.write(
        "auth/oidc/role/staff", allowed_redirect_uris=[*role["allowed_redirect_uris"], callback]
    )
    return Scene(shared_team, provider)


class Trial:
    """Sends the form of one row. It adds the buttons of each page that it gets to `seen`."""

    def __init__(self, row, scene, seen):
        self._row = row
        self._scene = scene
        self._seen = seen
        self._case = None
        self._other_tab = None

    def run(self):
        self._case = self._row.set_up(self._scene)
        outcome = self._row.outcome
        page = self._open()
        # `run_on_namesake` sends this later, as from a second tab that has stayed open.
        self._other_tab = self._case, self._button(page), self._typed(page) | {"page_id": "other tab"}
        self._case.change()
        if outcome in (CONFLICTS, READS, IS_REFUSED):
            refused = self._send_stale(page)
            if outcome is IS_REFUSED:
                self._case = self._row.set_up(self._scene)
            offers_form_again = outcome is not IS_REFUSED and self._button(refused)
            page = refused if offers_form_again else self._open()
        self._send_repeatedly(page)

    def run_on_namesake(self):
        """Sends the form after its subject was replaced. Rows share subjects, so it follows every `run`."""
        key = self._row.key
        replace = NAMESAKES.get(key) or NAMESAKES.get(key.partition(": ")[0])
        assert replace, "its page has no entry in namesakes.py"
        if isinstance(replace, str) or self._other_tab is None:  # `run` has failed, and reported that
            return
        case, button, typed = self._other_tab
        address = replace(self._scene, case)
        before = state_of(self._scene.admin.get(address))
        answer = button.press(case.visitor, typed)
        assert state_of(self._scene.admin.get(address)) == before, "it has changed a namesake"
        if self._row.outcome is ONLY_SHOWS:
            return
        # A repository's namesake lacks the item, so a form that went by the name would get 404 there.
        statuses = (409,) if button.address.count("/-/") else (400, 401, 403, 404, 409)
        assert answer.status in statuses, f"a namesake gives status {answer.status}: {answer.text()}"
        for name, text in typed.items():
            if name == "title" or name.startswith("body"):
                assert text in answer.response.text, f"{name} is lost to a namesake"

    def _open(self):
        visitor = self._case.visitor
        page = self._noted(visitor.request("GET", self._case.address))
        for key, typed in self._case.before:
            page = self._noted(button_on(page, key).press(visitor, typed))
        assert self._button(page), f"the button is missing: {page.text()}"
        return page

    def _noted(self, page):
        self._seen += buttons_on(page)
        return page

    def _button(self, page):
        return button_on(page, self._row.key, self._case.having)

    def _typed(self, page):
        return self._case.typed(page) if callable(self._case.typed) else self._case.typed

    def _look(self):
        """Returns the page that shows the effect, without what differs each time, and the count on it."""
        case = self._case
        page = case.look() if case.look else case.visitor.request("GET", case.address)
        return state_of(page), len(page.all(case.counted)) if case.counted else None

    def _send_stale(self, page):
        before = self._look()
        typed = self._typed(page)
        refused = self._noted(self._button(page).press(self._case.visitor, typed))
        statuses = (400, 401, 403, 409) if self._row.outcome is IS_REFUSED else (409,)
        assert refused.status in statuses, f"a stale form has status {refused.status}: {refused.text()}"
        assert refused.text("*[@role='alert']")
        assert self._look() == before, "a stale form has changed something"
        for name, text in typed.items():
            is_credential = "password" in name or name == "token"
            if is_credential and not text.isdigit():  # six digits can be anywhere on a page
                assert text not in refused.response.text, f"{name} is shown again"
            elif not is_credential and name != "confirmation":
                assert text in refused.response.text, f"{name} is lost"
        return refused

    def _send_repeatedly(self, page):
        """Sends the form twice at once, as by a double click, and then again, as by a reload.

        Before that, it sends the fields by GET, as a link would. That only reads, so the form still has its
        whole effect afterwards.
        """
        button = self._button(page)
        typed = self._typed(page)
        state_before, count_before = self._look()
        self._case.visitor.request("GET", button.address, params=button.fields | typed)
        assert self._look() == (state_before, count_before), "a GET has changed something"
        with ThreadPoolExecutor(2) as pool:
            answers = list(pool.map(button.press, [self._case.visitor] * 2, [typed] * 2))
        state, count = self._look()
        answers.append(button.press(self._case.visitor, typed))
        for answer in map(self._noted, answers):
            assert answer.status == 200, f"status {answer.status}: {answer.text()}"
        assert self._look() == (state, count), "a reload has changed something"
        if self._row.outcome is ONLY_SHOWS:
            # Its subject has changed since it was opened. Only a page can say which state it shows instead.
            kinds = {answer.response.headers["content-type"].partition(";")[0] for answer in answers}
            assert kinds == {"text/html"}, "it hands out a value, so its outcome must be READS"
        if self._row.outcome in (ONLY_SHOWS, READS):
            assert state == state_before, "it has changed something"
            assert not any("Already done" in answer.texts("h1") for answer in answers)
            return
        assert state != state_before, "it has no effect"
        assert count is None or count == count_before + 1, f"it has added {count - count_before}"
        direct_answers = [[*answer.response.history, answer.response] for answer in answers]
        outcomes = {outcome_of(responses) for responses in direct_answers}
        assert len(outcomes) == 1, "the answers differ"


def state_of(page):
    """Returns a page's own part, without what differs each time."""
    below_menu = page.response.text.partition("</header>")[2]
    return re.sub(r'<time.*?</time>|name="page_id" value="\w+"', "", below_menu)


def outcome_of(responses):
    """Returns where the answer to a POST leads or what it shows, and the session that it begins."""
    response = next(one for one in responses if one.status_code != 307)
    return response.headers.get("location"), response.text, response.cookies.get("aspen")


@pytest.mark.timeout(600)  # it takes minutes on a busy machine, and a sign-in stays recent for only 900 s
def test_each_form_is_sent_twice_and_after_its_subject_has_changed_or_was_replaced(team, scene):
    seen = []
    faults = []
    trials = [Trial(row, scene, seen) for row in ROWS]
    for step in (Trial.run, Trial.run_on_namesake):
        for row, trial in zip(ROWS, trials, strict=True):
            team.mount.extend()
            try:
                step(trial)
            except AssertionError as error:
                faults.append(f"{row.key} ({row.outcome.value}): {str(error)[:400]}")
    scene.forget_shared()
    unlisted = {button.key for button in seen} - {row.key for row in ROWS}
    faults += [f"{key}: this button has no row in form_table.py" for key in sorted(unlisted)]
    for template, value, label in buttons_in_templates():
        is_seen = any(fnmatchcase(one.value, value) and fnmatchcase(one.label, label) for one in seen)
        is_generic = not (value + label).strip("* ")
        if not is_seen or (is_generic and template.removesuffix(".html") not in GENERIC_BUTTONS.split()):
            faults.append(f"{template}: no row in form_table.py leads to the button {value!r}, {label!r}")
    assert not faults, "\n".join(faults)


def test_a_field_that_was_left_alone_keeps_somebody_elses_change(team, scene):
    admin = scene.admin
    rules = [{"refs": f"refs/heads/{name}", "approvals": 1} for name in ("first", "second")]
    base = scene.repository(rules=rules)
    name = base.split("/")[2]
    settings = admin.get(f"{base}/settings")
    second = {"refs": "refs/heads/second", "approvals": 2, "fast_forward": True}
    team.call("forge.set", name=name, branch="trunk", writers=["bob"], rules=[second])
    button_on(settings, "settings: general").press(admin, {"description": "Mine"})
    button_on(settings, "settings: access").press(admin, {"reporters": "bob"})
    button_on(settings, "settings: rule", "second").press(admin, {"checks": "lint"})
    refused = button_on(settings, "settings: rule", "first").press(admin, {"checks": "typed"})
    assert (refused.status, button_on(refused, "settings: rule", "first").fields["checks"]) == (409, "typed")
    stored = team.call("forge.show", name=name)
    wanted = {"branch": "trunk", "description": "Mine", "writers": ["bob"], "reporters": ["bob"]}
    assert {field: stored[field] for field in wanted} == wanted
    [rule] = stored["rules"]
    assert rule.items() >= {**second, "checks": ["lint"]}.items()

    issue = admin.get(scene.issue())
    scene.by_bob(issue.response.url, action="edit", title="Their title")
    scene.by_bob(issue.response.url, action="labels", labels="theirs")
    admin.submit(issue, "labels", labels="mine")
    page = admin.submit(issue, "edit", body="My text")
    assert (page.text("h1/bdi"), page.text("#description//p")) == ("Their title", "My text")
    assert page.texts("#labels/a") == ["mine", "theirs"]


@pytest.mark.parametrize("tab", ["edit", "paste"])
def test_a_save_drops_the_fields_of_a_deleted_secret_only_on_request(team, scene, tab):
    admin = scene.admin
    key = f"secrets {tab}: save"
    typed = {"text.0": "mine"} if tab == "edit" else {"text": "password=mine"}
    for is_undeleted, wanted in ((True, {"password": "mine", "user": "app"}), (False, {"password": "mine"})):
        address, _ = scene.secret()
        page = admin.get(f"{address}?tab={tab}")
        scene.by_bob(address, action="delete")
        page = page if tab == "edit" else admin.get(f"{address}?tab={tab}")
        for _ in range(2):
            page = button_on(page, key).press(admin, typed)
            assert "would drop its other fields" in page.text("*[@role='alert']")
        if is_undeleted:
            scene.by_bob(address, action="undelete")
        button_on(page, key).press(admin, {} if is_undeleted else ticked(page))
        assert team.read(address.replace("/secrets/secret", "secret/data"))["data"] == wanted


def ticked(page):
    [box] = page.all("input[@name='confirmed']")
    assert "checked" not in box.attrib
    return {"confirmed": box.get("value")}


def test_a_name_that_matches_nothing_needs_a_confirmation_that_holds_for_no_other(team, scene):
    settings = f"{scene.repository(rules=[{'refs': 'refs/heads/main', 'approvals': 1}])}/settings"
    for visitor, address, key, field, typo, more in (
        (scene.admin, scene.page_of(scene.entity()), "person: join", "group", "opps", {}),
        (scene.admin, settings, "settings: access", "writers", "@develpers", {}),
        (scene.admin, settings, "settings: access", "readers", "Bob", {}),
        (scene.admin, settings, "settings: rule", "who", "bobb", {}),
        (scene.admin, settings, "settings: rule", "refs", "mian", {}),
        (scene.member, "/account", "account: create-token", "repositories", "taem/*", {"name": "typo"}),
    ):
        refused = button_on(visitor.get(address), key).press(visitor, {field: typo, **more})
        assert (refused.status, typo in refused.text("*[@role='alert']")) == (400, True), key
        assert typo not in visitor.get(address).response.text
        again = button_on(refused, key)
        assert again.press(visitor, {field: typo.replace(typo[1], "x"), **ticked(refused)}).status == 400
        assert again.press(visitor, ticked(refused)).status == 200
        assert typo in visitor.get(address).response.text


def test_revoking_what_is_revoked_already_is_no_error(team, scene):
    person = scene.new_member()
    person.submit(person.get("/account"), "add-key", key=new_key())
    button_on(person.get("/account"), "account: create-token").press(person, {"name": "mine"})
    own_login, other_login = (scene.log_in_again(person)["accessor"] for _ in range(2))
    shared = f"{scene.secret()[0]}?tab=access"
    scene.by_bob(shared, name=person.name)
    account = person.get("/account")
    end_login = button_on(scene.admin.get(scene.page_of(person.name)), "person: end-login", other_login)
    for visitor, page, key, having in (
        (person, account, "account: remove-key", ""),
        (person, account, "account: revoke-token", ""),
        (person, account, "account: end", own_login),
        (scene.admin, end_login.press(scene.admin), "person: end-login, yes", ""),
        (scene.admin, scene.admin.get(scene.page_of(scene.invited()[0])), "person: withdraw", ""),
        (scene.admin, scene.admin.get(shared), "secrets access: disallow", person.name),
    ):
        button = button_on(page, key, having)
        statuses = [button.press(visitor, {"page_id": tab}).status for tab in ("first", "second")]
        assert statuses == [200, 200], key

    name, _ = scene.invited()
    withdraw = button_on(scene.admin.get(scene.page_of(name)), "person: withdraw")
    team.log_in(name)
    assert "the link was used" in withdraw.press(scene.admin).text("*[@role='alert']")


def test_a_page_from_before_an_upgrade_overwrites_nothing(team, scene):
    def send_as_0_10(page, key, **typed):
        button = button_on(page, key)
        fields = {name: text for name, text in button.fields.items() if not re.match("shown|page_id", name)}
        headers = {"sec-fetch-site": "same-origin", "sec-fetch-dest": "document"}
        return scene.admin.request("POST", button.address, data=fields | typed, headers=headers)

    base = scene.repository(rules=[{"refs": "refs/heads/main", "approvals": 1}])
    settings = scene.admin.get(f"{base}/settings")
    issue = scene.admin.get(scene.issue())
    for page, key, typed in (
        (settings, "settings: general", {"description": "Typed"}),
        (settings, "settings: rule", {"checks": "Typed"}),
        (issue, "item: edit", {"body": "Typed"}),
        (issue, "item: labels", {"labels": "Typed"}),
        (scene.admin.get(scene.secret()[0]), "secrets: delete", {}),
    ):
        refused = send_as_0_10(page, key, **typed)
        assert (refused.status, "upgrade" in refused.text("*[@role='alert']")) == (409, True), key
        assert typed.items() <= button_on(refused, key).fields.items(), key
        assert "Typed" not in scene.admin.get(page.response.url).response.text
    assert send_as_0_10(issue, "item: comment", body="A comment").status == 200


def test_back_and_a_reload_after_signing_out_show_no_codes_and_set_no_session(team, scene):
    name, link = scene.invited()
    visitor = Visitor(team.url)
    page = button_on(visitor.get("/invitation"), "invitation: Continue").press(
        visitor, {"password_link": link}
    )
    accept = button_on(page, "invitation: save")
    chosen = dict.fromkeys(("new_password", "repeated_password"), PASSWORD)
    chosen["one_time_password"] = totp.code(page.text("#key"))
    [code, *_] = accept.press(visitor, chosen).text("#codes").split()
    page = visitor.submit(visitor.get("/sign-in"), "Sign in", username=name, password=PASSWORD)
    sign_in = button_on(page, "sign-in: Sign in")
    assert "aspen" in sign_in.press(visitor, {"one_time_password": code}).response.cookies
    visitor.submit(visitor.get("/account"), "Sign out")
    assert accept.press(visitor, chosen).text("h1") == "Already done"
    assert "aspen" not in sign_in.press(visitor, {"one_time_password": code}).response.cookies


def test_an_answer_is_only_for_its_session_and_a_reload_after_a_restart_does_nothing(team, scene):
    name, _ = scene.invited()
    inviter = team.person({"*": "create read update delete list sudo"})
    button = button_on(inviter.get(scene.page_of(name)), "person: invite-again")
    link = button.press(inviter).text("#link")
    assert "/invitation#" in link
    assert button.press(scene.admin).status == 409
    same_session = Person(team.url, "", inviter.token)
    assert button.press(same_session).text("#link") == link
    team.write("auth/token/revoke", token=inviter.token)
    assert button.press(same_session).status == 401

    address = scene.issue()
    button = button_on(scene.admin.get(address), "item: comment")
    button.press(scene.admin, {"body": "Once"})
    team.mount.restart()
    assert button.press(scene.admin, {"body": "Once"}).text("h1") == "Already done"
    assert scene.admin.get(address).texts("article//p").count("Once") == 1
