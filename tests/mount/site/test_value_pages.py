"""The pages of secrets and keys: in Chromium, and by plain HTTP for what goes wrong."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from aspenfs.features.secrets.web.keys import with_line_ends
from tests.mount.site.team import Person
from tests.support.mount.visitors import Visitor
from tests.support.waiting import wait_for
from tests.support.web.browser import ENTER, chromium

SMALL_LOG = True
ALL = "\ue009a\ue000"  # Ctrl-A
WRITES = "create read update delete list"


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


@pytest.fixture(params=["narrow", "wide"])
def folder(request, team, browser):
    """Signs in a person with rights to this folder alone, or the administrator."""
    tops = "secret/data", "secret/metadata", "secret/undelete", "keys"
    person = (
        team.admin if request.param == "wide" else team.person({f"{top}/narrow/*": WRITES for top in tops})
    )
    browser.sign_in(team.url, person.token)
    return request.param


def enter(browser, selector, text):
    with browser.next_page():
        browser.type(selector, text + ENTER)


def add_field(person, form, name, text, status=200):
    """Fills in a spare row of the editor, and saves."""
    return person.submit(form, "save", status, **{"name.9": name, "text.9": text})


def fields(team, name):
    return team.read(f"secret/data/{name}")["data"]


def test_a_secret_is_made_changed_rolled_back_and_deleted_in_a_browser(team, browser, folder):
    name = f"{folder}/shop/db"
    browser.follow("Secrets")
    browser.click("main summary")
    enter(browser, "[name=open]", name)
    browser.follow("Paste .env")
    browser.type("textarea", "USER=app\nPIN='007'")
    browser.follow("Save")
    browser.follow("Edit")
    browser.click(".spare summary")
    browser.type("[name='name.2']", "PASSWORD")
    browser.click("[name='kind.2'] [value=generate]")
    browser.follow("Save")
    password = fields(team, name)["PASSWORD"]
    assert re.fullmatch(r"\w{32}", password)
    assert password not in browser.evaluate("document.documentElement.outerHTML")
    browser.follow("Reveal all")
    assert password in browser.text("#fields")

    kept = {"PIN": "007", "port": 5432, "pem": "a\r\nb\r", "more": [None, True]}
    browser.follow("Edit")
    browser.type("textarea", ALL + "\nmine")
    team.write(f"secret/data/{name}", data={"USER": "theirs", **kept})
    browser.follow("Save")
    assert "has changed 'USER' meanwhile" in browser.text("[role=alert]")
    browser.follow("Save")
    assert json.dumps(fields(team, name)) == json.dumps({"USER": "\nmine", **kept})
    browser.follow("Reveal and edit")
    browser.follow("Save")
    assert "this value already" in browser.text(), "a form changes no value by itself"
    browser.follow("Edit")
    browser.click("[name='kind.0'] [value=remove]")
    browser.follow("Save")
    assert fields(team, name) == kept

    browser.follow("Versions")
    assert re.search(r"(?s)removed USER.*changed USER.*added PASSWORD", browser.text("#versions"))
    browser.follow("Roll back to 1")
    browser.click("form > .bar summary")
    browser.follow("Yes, delete")
    assert fields(team, name) is None
    browser.follow("Secrets")
    enter(browser, "[name=q]", f"DB {folder}")
    assert "deleted" in browser.text("#entries")
    browser.follow(name)
    browser.follow("Undelete")
    assert fields(team, name) == {"USER": "app", "PIN": "007"}

    browser.follow("Access")
    assert "007" in Path(browser.text(".command")).read_text()
    assert f"aspen run --env secret/{name} --" in browser.text()
    assert ("Share it" in browser.text()) == ("Who can read" in browser.text()) == (folder == "wide")
    if folder == "wide":
        guest = team.account("guest")
        enter(browser, "[name=name]", "guest")
        assert re.search(r"guest\s+shared with them", browser.text("#readers"))
        assert guest.api("GET", f"/v1/secret/data/{name}").ok
        browser.follow("Stop sharing")
        assert ("guest" in browser.text("#readers"), "guest once" in browser.text("#reads")) == (
            False,
            True,
        )


def test_a_pair_is_replaced_as_one_version_and_back_shows_no_error_page(team, browser):
    kept = {"port": 10**30, "crlf": "a\r\nb", "empty": ""}
    team.write("secret/data/tls", data={"cert": "old cert", "key": "old key", **kept, "port": 443})
    browser.sign_in(team.url, team.admin.token)
    browser.open(f"{team.url}/secrets/secret/tls")
    for words in ("Reveal all", "Hide", "Edit"):
        browser.follow(words)
    assert "old key" not in browser.evaluate("document.documentElement.outerHTML")
    browser.type("[name='text.0']", "new\ncert\n")
    browser.type("[name='text.1']", " new key\n")
    team.admin.api("POST", "/v1/secret/data/tls", {"data": {"cert": "old cert", "key": "old key", **kept}})
    browser.follow("Save")
    assert "begins or ends with a space" in browser.text()
    stored = team.admin.api("GET", "/v1/secret/data/tls").json()["data"]
    assert stored["data"] == {"cert": "new\ncert\n", "key": " new key\n", **kept}
    assert stored["metadata"]["version"] == 3
    for _ in range(4):
        browser.back()
        assert "cert" in browser.text("main")
    browser.follow("Reveal all")
    assert "begins with a space ends with a line break" in browser.text("#fields")
    browser.type(".revealed", ALL + "\ue009c\ue000")  # Ctrl-C
    browser.follow("Paste .env")
    browser.type("textarea", "\ue009v\ue000")
    assert browser.evaluate("document.querySelector('textarea').value") == "new\ncert\n"
    assert team.admin.post("/secrets/secret/tls", {"action": 'download:"crlf"'}).response.content == b"a\r\nb"


def test_back_shows_no_error_page_after_a_refused_and_a_conflicted_save(team, browser):
    browser.sign_in(team.url, team.admin.token)
    browser.open(f"{team.url}/secrets/secret/contested?tab=edit")
    browser.follow("Save")
    assert "at least one field" in browser.text()
    browser.type("[name='name.0']", "word")
    browser.type("[name='text.0']", "mine")
    team.write("secret/data/contested", data={"word": "theirs"})
    browser.follow("Save")
    assert "save again" in browser.text()
    browser.follow("Save")
    for _ in range(3):
        browser.back()
        assert "All changes are saved together" in browser.text()
    stored = team.read("secret/data/contested")
    assert stored["data"] == {"word": "mine"}
    assert stored["metadata"]["version"] == 2


def test_a_shared_folder_can_be_written_but_only_an_administrator_erases(team):
    team.write("secret/data/ops/db", data={"a": "b"})
    chief, writer, contractor = map(team.account, ("chief", "writer", "contractor"))
    team.mount.aspen("account", "admin", "chief")
    team.write("sys/policy/no-ops", policy='path "secret/*" { capabilities = ["deny"] }')
    team.write("identity/entity/name/contractor", policies=["no-ops"])
    team.mount.aspen("identity", "group", "ops", "--add", "writer", "--add", "contractor")
    form = chief.get(chief.get("/secrets/secret/ops/").link("Share"))
    assert "Earlier versions are included" in form.text()
    for name in ("@ops", "contractor"):
        assert "this folder to contractor" in chief.submit(form, "allow", name=name, right="write").text()
    address = "/secrets/secret/ops/db"
    contractor.get(address, 403)
    readers = chief.get(f"{address}?tab=access").text("#readers")
    assert "writer can write shared with @ops, through the folder secret/ops/" in readers
    assert "chief can write is an administrator" in readers

    outdated = chief.get(address)
    saved = add_field(writer, writer.get(f"{address}?tab=edit"), "c", "d")
    assert ("Saved" in saved.text(), "Erase" in saved.text()) == (True, False)
    chief.submit(outdated, "erase", 409)
    chief.submit(chief.get(address), "erase")
    assert chief.api("GET", "/v1/secret/metadata/ops/db").status_code == 404


def test_an_erasure_names_a_live_copy_and_a_deleted_one_is_for_root_alone(team):
    for name in ("db", "db.old", "db.bak", "db.bak"):
        team.write(f"secret/data/copied/{name}", data={"hidden-name": "b"})
    team.mount.aspen("secrets", "rm", "secret/copied/db.bak")
    keeper = team.account("keeper")
    team.mount.aspen("account", "admin", "keeper")
    erased = keeper.submit(keeper.get("/secrets/secret/copied/db"), "erase").text()
    assert ("The copy secret/copied/db.old stays" in erased, "db.bak" in erased) == (True, False)
    assert "Undelete" not in keeper.get("/secrets/secret/copied/db.bak").text()
    assert "hidden-name" not in keeper.get("/secrets/secret/copied/db.bak?version=1").text()
    assert keeper.api("GET", "/v1/secret/data/copied/db.bak?version=1").status_code == 403


def test_a_unix_account_has_one_name_among_the_readers_and_the_reads(team):
    team.write("secret/data/served", data={"a": "b"})
    team.mount.aspen("secrets", "allow", "daemon", "secret/served")
    subprocess.check_output(["cat", team.mount.mountpoint / "secrets/secret/served"], user="daemon")
    page = team.admin.get("/secrets/secret/served?tab=access")
    assert "daemon shared with the Unix account daemon" in page.text("#readers")
    assert "daemon once" in page.text("#reads")


def test_a_key_is_edited_deleted_and_rolled_back_in_a_browser(team, browser, folder):
    key, first = f"keys/{folder}/app.ini", "\ufeffa=1\r\nb=2\nc=3\r\n"
    team.write(key, value=first)
    for words in ("Keys", folder, "app.ini", "Edit"):
        browser.follow(words)
    browser.type("textarea", "\ue009\ue010\ue000d=4\n")  # after Ctrl-End
    team.write(key, value=first + "theirs\r\n")
    browser.follow("Save")
    assert ("meanwhile" in browser.text("[role=alert]"), "theirs" in browser.text("#value")) == (True, True)
    browser.follow("Save")
    assert team.read(key)["value"] == first + "d=4\r\n"
    browser.click("main summary")
    browser.follow("Yes, delete")
    assert team.admin.api("GET", f"/v1/{key}").status_code == 404
    for words in ("Keys", "Deleted keys", f"{folder}/app.ini"):
        browser.follow(words)
    assert (browser.text(".removed"), browser.text(".added")) == ("theirs", "d=4")
    with browser.next_page():
        browser.click("section:last-of-type button")
    assert team.read(key)["value"] == first
    browser.follow("Keys")
    enter(browser, "[name=q]", f"ini {folder}")
    assert browser.text(".entry") == f"{folder}/app.ini"


@pytest.mark.parametrize("value", [b"", b"\n\r\n\r", b"a\rb\r\na\nb"])
def test_a_text_that_was_not_edited_keeps_its_line_ends(value):
    assert with_line_ends(re.sub(rb"\r\n?", b"\n", value), value) == value


@pytest.mark.parametrize("kind", ["kv-v1", "kv-v2"])
def test_forms_that_are_sent_at_once_lose_no_field_and_an_outdated_one_deletes_none(team, kind):
    team.write(f"sys/mounts/{kind}", type=kind)
    admin, address = team.admin, f"/secrets/{kind}/busy"
    form = admin.get(f"{address}?tab=edit")
    outdated = add_field(admin, form, "z", "1")
    with ThreadPoolExecutor(6) as pool:
        pages = list(pool.map(lambda name: add_field(admin, form, name, name), "abcdef"))
    assert all("both changes are kept" in page.text() for page in pages)
    assert add_field(admin, form, "a", "mine", 409).text("textarea").strip() == "mine"
    admin.submit(outdated, "delete", 409)
    assert sorted(admin.get(address).texts("#fields/li/code")) == [*"abcdefz"]


def test_a_value_needs_a_post_and_a_recent_sign_in_and_only_that_counts_as_a_read(team):
    team.write("secret/data/guarded", data={"value": "hunter2"})
    ann, address = team.person({"secret/*": WRITES}, "ann"), "/secrets/secret/guarded"
    for query in ("", "?action=reveal", "?show=all", "?tab=edit&show=all.0", "?tab=versions", "?tab=access"):
        assert "hunter2" not in ann.get(address + query).response.text
    ann.get(address, 403, headers={"sec-fetch-dest": "image"})
    headers = {"origin": team.url, "authorization": f"Bearer {team.admin.token}"}  # which is no sign-in
    for tab, action in (
        ("", "reveal"),
        ("", "edit"),
        ("", 'download:"value"'),
        ("", "erase"),
        ("", "delete"),
        ("versions", "1"),
        ("access", ""),
    ):
        page = Visitor(team.url).request(
            "POST", f"{address}?tab={tab}", data={"action": action}, headers=headers
        )
        assert (page.status, "Sign in again" in page.text(), "hunter2" in page.text()) == (403, True, False)
    late = {"name.0": "a", "text.0": "typed"}
    page = Visitor(team.url).request("POST", f"{address}?tab=edit", data=late, headers=headers)
    assert (page.status, page.texts("textarea")[0]) == (403, "typed")
    assert "No read" in team.admin.get(f"{address}?tab=access").text("#reads")
    revealed = ann.submit(ann.get(address), "reveal")
    assert "hunter2" in revealed.text()
    assert "hunter2" not in team.admin.get(revealed.response.url).text()
    not_recent = {"authorization": f"Bearer {ann.token}"}
    assert "hunter2" not in Visitor(team.url).get(revealed.response.url, headers=not_recent).text()
    assert "ann once" in team.admin.get(f"{address}?tab=access").text("#reads")


def test_a_token_that_an_old_session_can_make_opens_no_secret(team):
    team.write("secret/data/beyond", data={"value": "hunter2"})
    bob = team.account("bob")
    team.write("sys/policy/of-bob", policy=json.dumps({"path": {"*": {"capabilities": WRITES.split()}}}))
    team.write("identity/entity/name/bob", policies=["of-bob"])
    made = bob.post(
        "/account",
        {"action": "create-token", "name": "new", "scope": "write", "repositories": "*", "ttl": "1h"},
    )
    again = Person(team.url, "bob", re.search(r"hvs\.[\w-]+", made.response.text)[0])
    statuses = [one.post("/secrets/secret/beyond", {"action": "reveal"}).status for one in (bob, again)]
    assert statuses == [200, 403]


def memory_of_renderers(daemon):
    for children in Path(f"/proc/{daemon}/task").glob("*/children"):
        for process in (Path("/proc", pid) for pid in children.read_text().split()):
            if b"site.web.process" in (process / "cmdline").read_bytes():
                with (process / "mem").open("rb", buffering=0) as memory:
                    for start, end in re.findall(r"(?m)^(\w+)-(\w+) rw", (process / "maps").read_text()):
                        memory.seek(int(start, 16))
                        yield memory.read(int(end, 16) - int(start, 16))


@pytest.mark.needs("tracing")
def test_a_value_reaches_no_renderer_error_page_or_log(team):
    admin, address, value = team.admin, "/secrets/secret/watched-name", "canary-" * 50
    typed = {"name.0": "a", "text.0": value, "text": value, "body": value, "action": "save"}
    for where, form, status, is_shown in (
        (f"{address}?tab=edit", typed | {"kind.0": "json"}, 400, True),
        (f"{address}?tab=paste", typed, 400, True),
        (f"{address}?tab=edit", typed, 200, False),
        (address, {"action": "reveal"}, 200, True),
        (address, {"action": "edit"}, 200, True),
        ("/secrets/none/watched-name", typed, 403, False),
    ):
        page = admin.post(where, form)
        assert (page.status, value in page.response.text) == (status, is_shown)
        memory = b"".join(memory_of_renderers(team.mount.pid))
        assert (b"watched-name" in memory, b"canary-" in memory) == (True, False)
    assert b"canary-" not in (team.mount.state / "daemon.log").read_bytes()


def test_a_pasted_reference_is_expanded_or_else_refused(team):
    form = {"text": "A=hush\r\nB=x${A}\r\nC='a\r\nb'", "action": "save"}
    page = team.admin.post("/secrets/secret/referring?tab=paste", form)
    assert page.status == 400
    assert re.search("line 2: .*Expand references", page.text())
    page = team.admin.post("/secrets/secret/referring?tab=paste", form | {"text": "A=hush\r\nB=x$A"})
    assert (page.status, "write ${NAME}" in page.text()) == (400, True)
    page = team.admin.post("/secrets/secret/referring?tab=paste", form | {"text": "A=hush\r\nB='x${A}'"})
    assert re.findall(r"Pasted line \d", page.text()) == ["Pasted line 2"]
    assert "hush" not in page.response.text
    assert fields(team, "referring")["B"] == "x${A}"
    assert (
        "Pasted" not in team.admin.post("/secrets/secret/expanded?tab=paste", form | {"expand": "on"}).text()
    )
    assert fields(team, "expanded")["B"] == "xhush"


def test_a_pasted_file_that_sops_has_encrypted_is_refused(team, tmp_path):
    (path := tmp_path / "a.env").write_text("A=1\n")
    recipient = team.mount.aspen("secrets", "keygen", f"{tmp_path}/key").decode().strip()
    team.mount.aspen("secrets", "sops", "encrypt", "--in-place", "--age", recipient, str(path))
    form = {"text": path.read_text(), "action": "save"}
    page = team.admin.post("/secrets/secret/encrypted?tab=paste", form)
    assert (page.status, "sops decrypt" in page.text()) == (400, True)
    assert not (team.mount.mountpoint / "secrets/secret/encrypted").exists()


@pytest.mark.parametrize("name", ["a*", "+/b", "a%20", "{{identity.entity.name}}"])
def test_a_name_that_would_mean_other_secrets_is_not_shared(team, name):
    assert "rename it" in team.admin.post(f"/secrets/secret/{name}?tab=access", {"name": "admin"}).text()


@pytest.mark.parametrize(("top", "listed"), [("/secrets/secret", "secret/metadata"), ("/keys", "keys")])
def test_lists_are_paged_and_a_search_finds_only_what_may_be_listed(team, top, listed):
    names = [f"x {number:02}%" for number in range(53)]
    for name in (*names, "y/x", "y/z/x"):
        data = {"value": ""} if listed == "keys" else {"data": {"a": ""}}
        team.write(f"{listed.replace('meta', '')}/many/{name}", **data)
    person = team.person({f"{listed}/many/*": "list", f"{listed}/many/y/*": "deny"})
    assert person.get(top).texts("#entries//a") == ["many/"]
    for query, more in (("", ["y/"]), ("?q=x", [])):
        first = person.get(f"{top}/many/{query}")
        assert first.texts("#entries//a") == names[:50]
        assert person.get(first.link("Next")).texts("#entries//a") == names[50:] + more


def test_any_key_can_be_found_and_downloaded(team):
    keys = sorted([b"/odd", b"odd/", b"odd/../a", b"odd//%2E?#", b"odd\xff\0\r\n"])
    team.call(
        "kv.txn", compares=[], then=[{"op": "put", "key": key, "value": b"\0\xff" + key} for key in keys]
    )
    for key, link in zip(keys, team.admin.get("/keys?q=odd").all("#entries//a"), strict=True):
        page = team.admin.get(link.get("href"))
        answer = team.admin.get(page.link("Download")).response
        assert (answer.content, "Edit" in page.texts("a")) == (b"\0\xff" + key, False)
        assert answer.headers["content-disposition"].startswith("attachment")


def test_neither_a_page_nor_the_api_shows_a_version_from_before_a_move(team):
    reader = team.person({f"secret/{kind}/left": "read" for kind in ("data", "metadata", "subkeys")})
    for host in ("db1", "db2"):
        team.write("secret/data/left", data={"host": host, "hiddenfield": "hunter2"})
    top = team.mount.mountpoint / "secrets/secret"
    (top / "left").rename(top / "elsewhere")
    for query in ("version=1", "tab=versions"):
        assert "hiddenfield" in team.admin.get(f"/secrets/secret/left?{query}").text()
        assert "hiddenfield" not in reader.get(f"/secrets/secret/left?{query}").text()
    for kind in ("data", "subkeys"):
        address = f"/v1/secret/{kind}/left?version=1"
        assert reader.request("GET", address, headers={"x-vault-token": reader.token}).status == 403


def test_a_new_key_below_secret_is_refused_and_its_text_is_kept(team):
    page = team.admin.submit(team.admin.get("/keys/secret/db?tab=edit"), "Save", 400, body="hunter2")
    assert "aspen secrets put secret/db" in page.text()
    assert page.text("textarea").strip() == "hunter2"
    assert not (team.mount.mountpoint / "kv/secret").exists()


def test_a_symbolic_link_does_not_pass_for_a_value(team):
    (team.mount.mountpoint / "kv/current").symlink_to("blue")
    team.write("keys/blue", value="1")
    pages = [team.admin.get(f"/keys/{name}?tab=edit") for name in ("current", "blue")]
    assert ["symbolic link" in page.text() for page in pages] == [True, False]


def test_values_that_compaction_has_spared_need_sudo(team):
    reader, writer, sudoer = (team.person({"keys/aged": one}) for one in ("read", WRITES, f"{WRITES} sudo"))
    for value in ("ancient", "present"):
        team.write("keys/aged", value=value)
        team.write("keys/erased", value=value)
    page = writer.get("/keys/aged?tab=history")
    revision = page.all("main//button")[0].get("value")
    reader.submit(page, revision, 403)
    team.mount.aspen("kv", "history", "--erase", "erased")  # it compacts, and spares the values of other keys
    assert "ancient" not in writer.get("/keys/aged?tab=history").text()
    writer.get(f"/keys/aged?download={revision}", 403)
    writer.submit(page, revision, 403)
    assert team.read("keys/aged")["value"] == "present"
    assert sudoer.submit(sudoer.get("/keys/aged?tab=history"), revision).text("#value") == "ancient"


def test_deleted_keys_are_listed_for_those_who_may_read_them_and_a_moved_value_needs_sudo(team):
    folder = team.mount.mountpoint / "kv/bin"
    for name in ("kept", "kept", "lost", "closed", "moved"):
        team.write(f"keys/bin/{name}", value=f"the {name} one")
    for name in ("lost", "closed"):
        (folder / name).unlink()
    (folder / "moved").rename(folder.parent / "private")
    person = team.person({"keys/bin/*": WRITES, "keys/bin/closed": "list"})
    assert "the moved one" not in person.get("/keys/bin/moved?tab=history").text()
    assert "the moved one" in team.admin.get("/keys/bin/moved?tab=history").text()
    assert person.get("/keys/bin/?deleted=1").texts("#entries//a") == ["lost"]
    assert not team.person({"keys/bin/*": "read"}).get("/keys/bin/?deleted=1").all("#entries")
    (folder / "kept").unlink()  # so that the folder is gone too
    assert person.get("/keys?deleted=1&q=lo").texts("#entries//a") == ["bin/lost"]


def test_the_trail_records_what_a_page_has_shown(team):
    team.write("secret/data/viewed", data={"a": "b"})
    team.person({"secret/data/*": "read"}, "viewer").get("/secrets/secret/viewed")
    pages = team.admin.api("POST", "/api/v1/audit/search", {"name": "viewer"}).json()["items"]
    found = [(one["operation"], one["path"]) for page in pages for one in map(json.loads, page)]
    assert found[0] == ("list", "secret/data/viewed")
    assert found.count(("read", "forge")) == 1  # the sign-in


def test_signing_in_again_ends_the_former_session(team):
    team.mount.aspen("account", "add", "twice", "--password-file", "-", stdin=b"a long password")
    person, thief = Visitor(team.url), Visitor(team.url)
    for _ in range(2):
        thief.cookies = person.cookies.copy()
        person.submit(person.get("/sign-in"), "Sign in", username="twice", password="a long password")
    thief.get("/secrets", 401)
    person.get("/secrets")


def test_a_typed_value_outlasts_its_session(team, browser):
    person = team.person({"secret/*": WRITES})
    browser.sign_in(team.url, person.token)
    browser.open(f"{team.url}/secrets/secret/late")
    browser.follow("Paste .env")
    browser.type("textarea", "PIN=hunter2")
    team.write("auth/token/revoke", token=person.token)
    browser.follow("Save")
    assert "reload this one" in browser.text()
    assert "hunter2" not in browser.evaluate("document.documentElement.outerHTML")
    browser.type("[name=token]", team.admin.token + ENTER)

    def is_saved():
        browser.reload()
        return "Saved" in browser.text()

    assert wait_for(is_saved, 20), browser.text()
    assert fields(team, "late") == {"PIN": "hunter2"}


def test_a_value_in_a_row_of_the_editor_outlasts_its_session_too(team):
    person = team.person({"secret/*": WRITES})
    form = person.get("/secrets/secret/later?tab=edit")
    team.write("auth/token/revoke", token=person.token)
    typed = {form.all("textarea")[0].get("name"): "hunter2"}
    assert "reload this one" in person.submit(form, "save", 401, **typed).text()


def test_a_share_is_listed_before_anybody_has_a_login_for_it(team):
    team.write("identity/group", name="unfilled")
    team.write("identity/entity", name="awaited")
    form = team.admin.get("/secrets/secret/planned/?tab=access")
    for name, shown in (("@unfilled", "shared with @unfilled"), ("awaited", "awaited shared with them")):
        assert shown in team.admin.submit(form, "allow", name=name).text("#readers")
    assert "unfilled" not in team.admin.get("/secrets/secret/unplanned/?tab=access").text("#readers")


def test_the_page_of_changes_takes_a_secret_as_the_command_does(team):
    team.write("secret/data/changed/db", data={"a": "b"})
    assert "secrets/secret/changed/db" in team.admin.get("/changes?path=secret/changed").text()


def test_sharing_for_reading_says_that_the_right_to_write_remains(team):
    team.person({}, "demoted")
    for right in ("write", "read"):
        page = team.admin.post("/secrets/secret/lent?tab=access", {"name": "demoted", "right": right})
        assert ("can also change" in page.text()) == (right == "read")


def test_a_folder_without_its_slash_links_to_the_folder(team):
    team.write("secret/data/habit/db", data={"a": "b"})
    assert team.admin.get("/secrets/secret/habit").link("a folder of this name").endswith("/habit/")
    assert "a folder" not in team.person({"secret/data/habit": WRITES}).get("/secrets/secret/habit").text()


def test_pasted_lines_do_not_turn_a_copied_env_file_into_json(team):
    file = team.mount.mountpoint / "secrets/secret/copied.env"
    file.write_text("PORT=80\nPASSWORD=old\n")
    page = team.admin.post("/secrets/secret/copied.env?tab=paste", {"text": "PASSWORD=new", "action": "save"})
    assert file.read_text() == "PORT=80\nPASSWORD=old\n"
    assert page.status == 400
    assert "nothing was saved" in page.text().lower()


def test_the_page_of_a_bare_value_shows_the_options_of_run_that_can_read_it(team):
    (team.mount.mountpoint / "secrets/secret/bare.env").write_text("PORT=80\n")
    text = team.admin.get("/secrets/secret/bare.env?tab=access").text()
    assert re.findall(r"aspen run (.*?) -- COMMAND", text) == [
        "--env NAME=secret/bare.env",
        "--env-file secret/bare.env",
    ]
