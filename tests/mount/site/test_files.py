"""The pages of shares, judged by what the member's mount shows. Kim writes, and Max reads."""

import fcntl
import http.client
import itertools
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from urllib.parse import quote, urlencode

import pytest

from aspenfs.features.client_mounts.service.shares import SHARE_ID
from aspenfs.features.client_mounts.web.files import history, pages, section
from tests.mount.site.buttons import button_on, buttons_on
from tests.mount.site.team import MARKUP, customized
from tests.support.mount.file_history import take_moment
from tests.support.mount.visitors import Visitor
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.browser import chromium

SMALL_LOG = True
HAS_EXPORTS = True
SITECUSTOMIZE = Path(__file__).with_name("held")
MIB = 1 << 20
GIF = bytes.fromhex("47494638396101000100800000000000ffffff2c00000000010001000002024401003b")
ATTACK = b"<svg xmlns='http://www.w3.org/2000/svg'><script>localStorage.ran = 1</script></svg>"
_NUMBERS = itertools.count()


class Share:
    def __init__(self, team, kim, max_):
        self.team, self.kim, self.max = team, kim, max_
        self.name = f"share{next(_NUMBERS)}"
        self.url = f"/~files/{self.name}"
        self.folder = team.mount.mountpoint / "files" / self.name
        self.add()

    def add(self):
        self.team.call("share.add", path=f"files/{self.name}", who=["kim"], write=True, force=True)
        self.team.call("share.add", path=f"files/{self.name}", who=["max"])

    def write(self, name, content):
        """Writes as a laptop would."""
        (self.folder / name).write_bytes(content)
        os.chown(self.folder / name, SHARE_ID, SHARE_ID)

    def upload_address(self, path, **fields):
        [panel] = self.kim.get(self.url).all("#uploads")
        return f"{self.url}?{urlencode({'path': path, 'folder': panel.get('data-folder'), **fields})}"

    def upload(self, path, content, by=None, origin=None, **fields):
        headers = {"origin": origin or self.team.url}
        address = self.upload_address(path, **fields)
        return (by or self.kim).request("PUT", address, data=content, headers=headers).response

    def replace(self, path, content, **fields):
        replaces = self.upload(path, b"", check=1).json()["replaces"]
        return self.upload(path, content, replaces=replaces, **fields)

    def download(self, path, query="", **headers):
        return self.kim.request("GET", f"{self.url}/{quote(path)}?download{query}", headers=headers).response

    @contextmanager
    def request(self, method, address, size=0):
        """Begins a request of Kim's, whose body the test sends and reads at its own pace."""
        host = self.team.url.removeprefix("http://")
        with closing(http.client.HTTPConnection(host, timeout=DEADLINE_S)) as connection:
            cookie = f"aspen={self.kim.cookies['aspen']}"
            headers = {"cookie": cookie, "origin": self.team.url, "content-length": size}
            connection.request(method, address, headers=headers)
            yield connection

    def set_quota(self):
        self.team.mount.aspen("quota", "set", str(self.folder), "--bytes", "64M", "--inodes", "1000")

    def wait_for_inodes(self, count):
        """Waits until the share's quota counts that many, also those without a name."""

        def used():
            usage = os.statvfs(self.folder)
            return usage.f_files - usage.f_ffree

        assert wait_for(lambda: used() == count, DEADLINE_S), used()


@pytest.fixture(scope="module")
def people(shared_team):
    return shared_team.account("kim"), shared_team.account("max")


@pytest.fixture
def share(team, people):
    take_moment(team)
    return Share(team, *people)


def alert(page):
    return page.text("*[@role='alert']")


def test_people_see_only_their_shares_and_no_export(team, share):
    other = team.account("eve")
    team.mount.aspen("export", "create", "builds", f"files/{share.name}")
    machine = team.person({"exports/builds": "read update"})
    assert f"{share.name} read-only" in share.max.get("/~files").text("#shares")
    assert "Files" in share.max.get("/").texts("nav/a")
    assert "Files" not in other.get("/").texts("nav/a")
    for visitor, name in (other, share.name), (other, "absent"), (machine, "builds"):
        assert not visitor.get("/~files").all("#shares")
        assert alert(visitor.get(f"/~files/{name}", 403)) == "no share of this name is shared with you"
        assert share.name not in visitor.get(f"/~files/{name}?tab=people", 403).text()
        for address in "/~files", f"/~files/{name}?tab=people":  # no refusal tells whether the name is taken
            refused = visitor.post(address, {"action": "add", "share_name": name, "who": "eve"})
            assert (refused.status, "sys/shares" in alert(refused)) == (403, True)
    records = team.sh("aspen audit search eve --json").splitlines()
    assert any(f"exports/{share.name}" in record and "AccessDenied" in record for record in records)


def test_a_reader_has_no_button_and_each_form_of_theirs_is_refused(share):
    share.write("notes", b"1")
    take_moment(share.team)
    share.write("notes", b"2")
    addresses = share.url, f"{share.url}/notes", f"{share.url}/notes?tab=versions"
    buttons = [one for at in addresses for one in buttons_on(share.kim.get(at)) if one.label != "Sign out"]
    assert {one.value for one in buttons} == {"make-folder", "rename", "delete", "restore"}
    for button in buttons:
        typed = dict.fromkeys(button.fields.keys() & {"new_name", "folder_name"}, "new")
        assert button.press(share.max, typed).status == 403
    assert share.upload("new", b"x", by=share.max).status_code == 403
    assert share.upload("new", b"x", origin="http://127.0.0.1:1").status_code == 403
    for address in addresses[:2]:
        assert not share.max.get(address).all("main//button")
    share.max.get(addresses[2], 403)
    share.max.get(f"{share.url}/notes?download&moment={buttons[-1].fields['moment']}", 404)
    assert share.max.get(f"{share.url}/notes?download").response.content == b"2"
    assert os.listdir(share.folder) == ["notes"]


def test_no_link_and_no_address_leads_out_of_the_share(share):
    outside = share.folder.with_name(f"{share.name}-private")
    outside.mkdir()
    (outside / "secret").write_text("hunter2")
    share.write("notes", b"inside")
    for name, target in ("up", f"../{outside.name}"), ("file", outside / "secret"), ("near", "notes"):
        (share.folder / name).symlink_to(target)
    for path in "up/secret", "file":
        assert share.download(path).status_code == 404
    for name in "up", "file":
        assert "outside the share" in share.kim.get(f"{share.url}/{name}").text()
    assert share.kim.get(f"{share.url}/near").link("notes").endswith(f"{share.url}/notes")
    for dots in "..", "%2e%2e":
        with share.request("GET", f"{share.url}/{dots}/{outside.name}/secret?download") as connection:
            assert connection.getresponse().status == 400
    for path in "up/new", "../new", "/new", "":
        assert share.upload(path, b"x").status_code == 400
    assert os.listdir(outside) == ["secret"]


def test_a_download_has_ranges_any_name_and_no_type_that_runs(share):
    content = os.urandom(2 * MIB + 7)
    name = os.fsdecode(b"caf\xe9 ?#%" + MARKUP.encode())
    share.write(name, content)
    listing = share.kim.get(share.url)
    assert not listing.all("#leak")
    whole = share.kim.get(listing.link("Download")).response
    assert whole.content == content
    for wanted, status, part in ("5-1048580", 206, content[5:1048581]), ("-3", 206, content[-3:]):
        answer = share.download(
            os.fsencode(name), range=f"bytes={wanted}", **{"if-range": whole.headers["etag"]}
        )
        assert (answer.status_code, answer.content) == (status, part)
    share.write(name, b"new")
    assert (
        share.download(os.fsencode(name), range="bytes=1-", **{"if-range": whole.headers["etag"]}).text
        == "new"
    )
    assert share.download(os.fsencode(name), range="bytes=3-").status_code == 416

    for name in "a.svg", "a.html", "a.png":
        share.write(name, ATTACK)
        assert share.kim.get(f"{share.url}/{name}").text("pre") == ATTACK.decode()
        headers = share.download(name).headers
        assert headers["content-type"] == "application/octet-stream"
        assert headers["content-disposition"].startswith("attachment")
        assert "sandbox" in headers["content-security-policy"]
    share.write("picture", GIF)
    [image] = share.kim.get(f"{share.url}/picture").all("#content//img")
    as_image = {"headers": {"sec-fetch-dest": "image"}}
    assert share.kim.get(image.get("src"), **as_image).response.headers["content-type"] == "image/gif"
    share.max.get(image.get("src"), 403, **as_image)  # as if Kim had put it into a comment


def test_a_large_folder_and_its_deleted_files_come_in_pages(share):
    def all_pages(address, path, onward):
        while address:
            page = share.kim.get(address)
            yield page.texts(path)
            address = onward in page.texts("a") and page.link(onward)

    names = [f"{number:04}" for number in range(2 * pages.ENTRIES + 100)]
    share.write(names[0], b"x")
    for name in names[1:]:
        os.link(share.folder / names[0], share.folder / name)
    listed = list(all_pages(share.url, "a[@class='entry']", "Next"))
    assert ([len(page) for page in listed], sum(listed, [])) == ([1000, 1000, 100], names)  # noqa: RUF017
    rounds = names[-history.ROWS - 3 :], [names[1], names[2000]]
    for deleted in rounds:
        take_moment(share.team)
        for name in deleted:
            (share.folder / name).unlink()
    listed = list(all_pages(f"{share.url}?tab=deleted", "#former/li/span/a", "Search further back"))
    assert (len(listed[0]), sum(listed, [])) == (history.ROWS, rounds[1] + rounds[0])  # noqa: RUF017


def test_what_a_page_replaces_or_deletes_comes_back(share):
    kim = share.kim
    assert share.upload("docs/old/plan", b"first").status_code == 204
    file = share.folder / "docs/old/plan"
    file.chmod(0o755)
    assert (file.read_bytes(), file.stat().st_uid) == (b"first", SHARE_ID)
    assert share.upload("docs/old/plan", b"unasked").status_code == 409
    assert share.replace("docs/old/plan", b"second").status_code == 204  # the page records the first itself
    assert (file.read_bytes(), file.stat().st_mode & 0o777) == (b"second", 0o755)
    take_moment(share.team)  # in place of waiting ten seconds for the next one
    kim.submit(kim.submit(kim.get(f"{share.url}/docs/old/plan"), "delete"), "delete")
    assert os.listdir(share.folder / "docs") == []
    in_old = kim.get(kim.get(f"{share.url}/docs?tab=deleted").link("old"))
    assert kim.submit(in_old, "restore").text("pre") == "second"
    take_moment(share.team)
    versions = kim.get(f"{share.url}/docs/old/plan?tab=versions")
    links = [link.get("href") for link in versions.all("#former/li/a")]
    assert [kim.get(link).response.content for link in links] == [b"second", b"first"]
    button_on(versions, "files versions: restore", links[1].rpartition("=")[2]).press(kim)
    assert (file.read_bytes(), os.listdir(file.parent)) == (b"first", ["plan"])


def versions_of(share, path):
    """Returns the contents of a path's earlier versions, page by page."""
    found = []
    address = f"{share.url}/{path}?tab=versions"
    while address:
        page = share.kim.get(address)
        found.append([share.kim.get(link.get("href")).response.text for link in page.all("#former/li/a")])
        address = "Search further back" in page.texts("a") and page.link("Search further back")
    return found


def test_versions_come_in_pages_and_once_each(share):
    contents = [str(number) for number in range(history.ROWS + 3)]
    for content in contents:
        share.write("notes", content.encode())
        take_moment(share.team)
    listed = versions_of(share, "notes")
    assert len(listed) > 1
    assert [*itertools.chain(*listed)] == contents[-2::-1]


def test_versions_include_those_of_a_folder_that_stood_in_for_a_while(share):
    for script in (
        f"mkdir w; printf 0 > w/f; chown -R {SHARE_ID}:{SHARE_ID} w",
        "printf A > w/f",
        "touch a w/a",  # which looks like a move, and gives no version
        "mv w w.bak; cp -a w.bak w; printf B > w/f",
        "rm -r w; mv w.bak w",
        "touch b w/b",
    ):
        share.team.sh(f"cd {share.folder}; {script}")
        take_moment(share.team)
    assert versions_of(share, "w/f") == [["B", "0"]]
    (share.folder / "w/f").rename(share.folder / "w/g")
    assert versions_of(share, "w/f") == [["A", "B", "A", "0"]]
    page = share.kim.get(f"{share.url}/w/g?tab=versions")
    assert "none under this name" in page.text()
    assert share.kim.get(page.link("Deleted files")).texts("#former/li/span/a") == ["f"]


@pytest.mark.parametrize("closed_mode", ["700", "744"])
def test_a_folder_that_was_closed_for_a_while_hides_only_what_it_had_then(share, closed_mode):
    for script in (
        f"mkdir w; printf old | tee w/f w/early; chown -R {SHARE_ID}:{SHARE_ID} w",
        f"chown 0:0 w; chmod {closed_mode} w; rm w/early; printf private | tee w/f w/hidden",
        f"rm w/hidden; printf new | tee w/f w/late; chown -R {SHARE_ID}:{SHARE_ID} w",
    ):
        take_moment(share.team)
        share.team.sh(f"cd {share.folder}; {script}")
    assert share.replace("w/f", b"uploaded").status_code == 204  # the newest moment has the closed folder
    (share.folder / "w/late").unlink()
    assert versions_of(share, "w/f") == [["new", "old"]]
    assert share.kim.get(f"{share.url}/w?tab=deleted").texts("#former/li/span/a") == ["late", "early"]


def test_a_file_that_was_deleted_after_a_wrong_chmod_of_its_folder_is_listed(share):
    for script in (
        f"mkdir w; printf old > w/f; chown -R {SHARE_ID}:{SHARE_ID} w",
        "chmod 644 w",
        "chmod 755 w; rm w/f",
    ):
        share.team.sh(f"cd {share.folder}; {script}")
        take_moment(share.team)
    assert share.kim.get(f"{share.url}/w?tab=deleted").texts("#former/li/span/a") == ["f"]


def test_a_read_only_file_is_not_replaced(share):
    for content in b"first", b"second":
        share.write("notes", content)
        (share.folder / "notes").chmod(0o444)
        take_moment(share.team)
    assert share.replace("notes", b"new").status_code == 403
    assert "is read-only" in alert(
        share.kim.submit(share.kim.get(f"{share.url}/notes?tab=versions"), "restore", 403)
    )
    assert (share.folder / "notes").read_bytes() == b"second"


def test_a_refusal_has_its_cause_in_the_visitors_words(team, share):
    (share.folder / "roots").mkdir(0o755)
    assert "owner and mode" in share.upload("roots/new", b"x").json()["error"]
    (share.folder / "private").touch(0o600)
    assert "owner and mode" in alert(share.kim.submit(share.kim.get(f"{share.url}/private"), "delete", 403))
    assert "owner and mode" in alert(share.kim.get(f"{share.url}/private?download", 403))
    (share.folder / "private").unlink()
    assert "may only read" in share.upload("new", b"x", by=share.max).json()["error"]
    share.set_quota()
    with share.request("PUT", share.upload_address("gone/new"), 2) as upload:
        upload.send(b"x")
        share.wait_for_inodes(4)
        (share.folder / "gone").rmdir()
        upload.send(b"x")
        assert b"folder was deleted or moved" in upload.getresponse().read()
    share.wait_for_inodes(2)
    team.mount.aspen("quota", "set", str(share.folder), "--bytes", "1M", "--inodes", "1000")
    assert "too little room" in share.upload("large", bytes(2 * MIB)).json()["error"]
    share.wait_for_inodes(2)
    with share.request("PUT", share.upload_address("new"), 2) as upload:
        share.wait_for_inodes(3)
        team.call("share.remove", path=f"files/{share.name}", who=["kim"])
        assert b"no longer shared with you" in upload.getresponse().read()


def test_without_a_history_a_page_says_so_first(share):
    share.write("notes", b"mine")
    share.team.call("files.keep", keep_s=0)
    refused = share.replace("notes", b"new")
    assert (refused.status_code, refused.json()["without_undo"]) == (409, True)
    assert (share.folder / "notes").read_bytes() == b"mine"
    assert share.replace("notes", b"new", without_undo=1).status_code == 204
    assert "is off" in share.kim.get(f"{share.url}?tab=deleted").text()
    share.kim.confirm(share.kim.get(f"{share.url}/notes"), "delete")
    assert os.listdir(share.folder) == []


@pytest.mark.parametrize("use", ["flock", "lockf", "write"])
def test_a_file_that_is_in_use_stays(share, use):
    share.write("notes", b"mine")
    with open(share.folder / "notes", "ab" if use == "write" else "rb") as file:
        if use != "write":
            getattr(fcntl, use)(file, fcntl.LOCK_SH)
        cause = "is writing" if use == "write" else "has locked"
        page = share.kim.get(f"{share.url}/notes")
        assert cause in alert(share.kim.submit(page, "delete", 409))
        assert cause in alert(share.kim.submit(page, "rename", 409, new_name="other"))
        assert cause in share.replace("notes", b"new").json()["error"]
    assert (share.folder / "notes").read_bytes() == b"mine"


@pytest.mark.parametrize(
    ("act", "save"),
    [*itertools.product(["upload", "restore", "delete"], ["in place", "by rename"]), ("rename", "by rename")],
)
def test_a_save_after_the_last_check_stays(team, share, act, save):
    for content in b"first", b"shown":
        share.write("notes", content)
        take_moment(team)
    page = share.kim.get(f"{share.url}/notes{'?tab=versions' if act == 'restore' else ''}")

    def refusal():
        if act == "upload":
            response = share.replace("notes", b"uploaded")
            assert response.status_code == 409
            return response.json()["error"]
        return alert(share.kim.submit(page, act, 409, **({"new_name": "other"} if act == "rename" else {})))

    held = team.mount.state / "held"
    held.with_name("hold").write_text("notes")
    with ThreadPoolExecutor(1) as pool:
        refused = pool.submit(refusal)
        assert wait_for(held.exists, DEADLINE_S)
        try:
            if save == "in place":
                (share.folder / "notes").write_bytes(b"saved")
            else:
                share.write("draft", b"saved")
                (share.folder / "draft").rename(share.folder / "notes")
        finally:
            held.unlink()
    assert {file.name: file.read_bytes() for file in share.folder.iterdir()} == {"notes": b"saved"}
    assert "was changed meanwhile" in refused.result()


def test_an_upload_has_no_name_until_it_is_whole_and_overwrites_nothing_newer(share):
    share.write("notes", b"old")
    share.set_quota()
    take_moment(share.team)
    replaces = share.upload("notes", b"").json()["replaces"]
    for name, fields in ("notes", {"replaces": replaces}), ("new", {}):
        inodes = 1 + len(os.listdir(share.folder))
        with share.request("PUT", share.upload_address(name, **fields), 3 * MIB) as abandoned:
            abandoned.send(bytes(2 * MIB))
            share.wait_for_inodes(inodes + 1)
        share.wait_for_inodes(inodes)
        with share.request("PUT", share.upload_address(name, **fields), 3 * MIB) as overtaken:
            overtaken.send(bytes(2 * MIB))
            share.wait_for_inodes(inodes + 1)
            assert os.listdir(share.folder) == ["notes"]
            share.write(name, b"newer")
            overtaken.send(bytes(MIB))
            assert overtaken.getresponse().status == 409
        assert (share.folder / name).read_bytes() == b"newer"
    share.team.mount.aspen("quota", "set", str(share.folder), "--bytes", "1M")
    assert share.upload("large", bytes(2 * MIB)).status_code == 507
    assert sorted(os.listdir(share.folder)) == ["new", "notes"]


def test_an_upload_goes_only_to_the_folder_and_the_share_that_its_page_has_shown(team, share):
    headers = {"origin": team.url}
    address = share.upload_address("new")
    team.call("share.end", path=f"files/{share.name}")
    share.add()
    assert share.kim.request("PUT", address, data=b"x", headers=headers).status == 409
    address = share.upload_address("new")
    share.folder.rename(share.folder.with_name(f"{share.name}-former"))
    share.folder.mkdir()
    assert share.kim.request("PUT", address, data=b"x", headers=headers).status == 409


def test_transfers_are_bounded_and_end_with_the_right(team, share):
    share.write("large", b"")
    os.truncate(share.folder / "large", 48 * MIB)
    share.set_quota()
    address = share.upload_address("new")
    with share.request("GET", f"{share.url}/large?download") as download:
        body = download.getresponse()
        with ExitStack() as stack:
            count = section.HOLDER_TRANSFERS_MAX - 1
            uploads = [stack.enter_context(share.request("PUT", address, MIB)) for _ in range(count)]
            share.wait_for_inodes(2 + count)
            assert "too many uploads" in share.upload("other", b"x").json()["error"]
            team.call("share.remove", path=f"files/{share.name}", who=["kim"], write=True)
            assert {upload.getresponse().status for upload in uploads} == {403}
        with pytest.raises(http.client.IncompleteRead):
            body.read()
    share.wait_for_inodes(2)


def test_the_daemons_successor_frees_an_upload(team, share):
    share.set_quota()
    with share.request("PUT", share.upload_address("new"), 3 * MIB) as upload:
        upload.send(bytes(2 * MIB))
        share.wait_for_inodes(2)
        with customized(team.mount, SITECUSTOMIZE):
            team.mount.restart()
    share.wait_for_inodes(1)


def test_an_administrator_makes_a_share_and_changes_its_people(team, share):
    admin = team.admin
    refused = admin.submit(
        admin.get("/~files"), "create", 409, share_name=share.name, who="max", right="write"
    )
    assert button_on(refused, "files: create").fields["who"] == "max"
    create = button_on(refused, "files: create")
    headers = {"origin": team.url, "authorization": f"Bearer {admin.token}"}  # which is no recent sign-in
    too_old = Visitor(team.url).request(
        "POST", "/~files", data=create.fields | {"share_name": "made"}, headers=headers
    )
    assert (too_old.status, button_on(too_old, "files: create").fields["share_name"]) == (403, "made")
    page = admin.submit(refused, "create", share_name="made", who="kim, max", right="write")
    page = button_on(page, "files people: read-only", "kim").press(admin)
    team.sh("aspen identity group crew --add max")
    for writes, rights in (False, "read"), (True, "read and write"):
        team.call("share.add", path="files/made", who=["max", "@crew"], write=writes)
        warned = button_on(admin.get("/~files/made?tab=people"), "files people: remove", "max").press(admin)
        assert f"max can still {rights} it" in warned.text()
    team.call("share.remove", path="files/made", who=["@crew"])
    [made] = team.call("share.list", path="files/made")["shares"]
    assert (made["writers"], made["readers"]) == ([], ["kim"])
    assert (
        button_on(page, "files people: add").press(share.kim, {"who": "kim", "right": "write"}).status == 403
    )


def test_a_browser_uploads_chosen_and_dropped_files_and_asks_before_it_replaces_one(team, share, tmp_path):
    share.write("notes", b"old")
    contents = {"notes": os.urandom(MIB), "a.svg": ATTACK, "picture": GIF, "empty": b""}
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    take_moment(team)
    with chromium() as browser:
        browser.sign_in(team.url, share.kim.token)
        browser.open(team.url + share.url)
        browser.type("#chosen-files", "\n".join(str(tmp_path / name) for name in contents))
        browser.wait_for_words("3 uploaded, 1 not uploaded")
        assert re.search("notes\n.*exists, with 3 B", browser.text("#uploads"))
        browser.click("#uploads li button")
        browser.wait_for_words("4 uploaded")
        browser.evaluate("""(() => {
            const dataTransfer = new DataTransfer();
            dataTransfer.items.add(new File(["here"], "dropped"));
            document.dispatchEvent(new DragEvent("drop", { dataTransfer }));
        })()""")
        assert wait_for(lambda: "dropped" in browser.evaluate("listing.innerText"), DEADLINE_S)
        browser.follow("a.svg")
        assert browser.evaluate("localStorage.ran") is None
        browser.open(f"{team.url}{share.url}/picture")
        assert browser.evaluate("document.querySelector('#content img').naturalWidth") == 1
    assert {file.name: file.read_bytes() for file in share.folder.iterdir()} == contents | {
        "dropped": b"here"
    }


def test_an_upload_says_which_files_have_changed_since_its_page_was_opened(team, share):
    def drop(*paths):
        browser.evaluate(f"""(() => {{
            const dataTransfer = new DataTransfer();
            for (const path of {list(paths)}) dataTransfer.items.add(new File(["Kim's"], path));
            document.dispatchEvent(new DragEvent("drop", {{ dataTransfer }}));
        }})()""")

    def questions():
        rows = "[...uploads.querySelectorAll('li')].map((row) => [row.children[0], row.children[1]])"
        return dict(browser.evaluate(f"{rows}.map((parts) => parts.map((part) => part.innerText))"))

    def changed():
        return {path for path, question in questions().items() if "changed meanwhile" in question}

    (share.folder / "docs").mkdir()
    os.chown(share.folder / "docs", SHARE_ID, SHARE_ID)
    for path in "plän", "same", "docs/unlisted", "ro":
        share.write(path, b"base")
    (share.folder / "ro").chmod(0o444)
    with chromium() as browser:
        browser.sign_in(team.url, share.kim.token)
        browser.open(team.url + share.url)
        share.write("plän", b"Lee's")
        share.write("new", b"Lee's")
        drop("own", "made/own", "taken over")
        assert wait_for(lambda: "taken over" in browser.evaluate("listing.innerText"), DEADLINE_S)
        share.write("taken over", b"Lee's")
        share.write("made/new", b"Lee's")
        take_moment(team)
        of_lee = {"plän", "new", "taken over", "made/new"}
        of_kim = {"same", "docs/unlisted", "own", "made/own"}
        drop(*of_lee, *of_kim, "ro")
        browser.wait_for_words("3 uploaded, 9 not uploaded")
        assert changed() == of_lee
        browser.click("#replace-all")
        browser.wait_for_words("7 uploaded, 5 not uploaded")
        assert questions()["ro"].startswith("“ro” is read-only")
        assert {(share.folder / path).read_text() for path in of_lee} == {"Lee's"}
        assert {(share.folder / path).read_text() for path in of_kim} == {"Kim's"}
        browser.click("#uploads li button")
        browser.wait_for_words("8 uploaded")

        browser.open(f"{team.url}{share.url}?after={b'ro'.hex()}")
        share.write("young", b"Lee's")
        drop("own", "young")  # the first belongs on an earlier page
        browser.wait_for_words("2 not uploaded")
        assert changed() == {"young"}
