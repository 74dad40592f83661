"""People mount a share without Unix accounts. Ann is an administrator, Kim a writer, and Max a reader.

All have the same uid on their laptops, as first users do. On the member, that uid is somebody else's.
"""

import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime

import pytest

from aspenfs.features.client_mounts.service.shares import SHARE_ID
from tests.support.mount import releases
from tests.support.mount.clusters import Cluster
from tests.support.mount.file_history import take_moment
from tests.support.mount.laptops import LOCAL, Laptop
from tests.support.mount.sessions import pattern, read_page
from tests.support.portable.member import PASSWORD, Member
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = [pytest.mark.mount, pytest.mark.needs("mounts", "devices")]
DENIED = "Permission denied"
SERVICE = 33
AS_SERVICE = f"setpriv --reuid {SERVICE} --regid {SERVICE} --clear-groups"


class Team:
    """A member from `aspen setup`, and a laptop on which each person has a home with a login."""

    def __init__(self, node, laptop) -> None:
        self.node = node
        self.laptop = laptop
        self.member = Member(node)

    def add(self, name: str, *options: str) -> None:
        self.node.aspen("account", "add", name, *options, "--password-file", "-", stdin=PASSWORD.encode())
        self.log_in(name)

    def log_in(self, name: str) -> None:
        login = f"aspen login {self.member.url} --user {name} --ca-cert {self.member.authority}"
        assert "logged in" in self.says(name, login, PASSWORD)

    def says(self, name: str, script: str, stdin: str = "") -> str:
        return self.laptop.says(f"mkdir -p {name}; cd {name}; HOME=$PWD; umask 022; {script}", stdin)

    def does(self, name: str, script: str) -> str:
        output = self.says(name, f"set -e; {script}\necho done")
        assert output.endswith("done\n"), output
        return output.removesuffix("done\n")

    def wait_until(self, name: str, script: str, expected: str) -> None:
        assert wait_for(lambda: expected in self.says(name, script), DEADLINE_S), self.says(name, script)

    def attach(self, name: str, share: str) -> str:
        return self.does(name, f"aspen attach ~/{share} --export {share}")

    def share(self, words: str) -> dict:
        """Runs `aspen share` as root, and returns its first share with the notes."""
        answer = json.loads(self.node.aspen("share", *words.split(), "--json"))
        return next(iter(answer["shares"]), {}) | {"notes": answer["notes"]}

    def refused(self, words: str) -> str:
        return self.node.refused(*words.split())

    def names(self) -> list[str]:
        return [share["name"] for share in self.node.call("share.list")["shares"]]

    def write(self, path: str, **data) -> None:
        self.node.call("secrets.request", operation="update", path=path, data=data)


@pytest.fixture(scope="module")
def shared():
    """Follows the manual, which leaves the share `team` with the file `notes`."""
    with Cluster(1, network=Loopback(1)) as cluster, closing(Laptop(cluster[1].base)) as laptop:
        cluster[1].base.chmod(0o755)
        team = Team(cluster[1], laptop)
        team.add("ann", "--admin", "--group", "dev")
        team.add("kim", "--group", "dev")
        section = read_page("docs/laptop.md").partition("## Mount a team's folder")[2].partition("\n## ")[0]
        steps = re.findall(r"(?m)^(\w+)\$ (.*)\n((?:(?!\w+\$ |```).*\n)*)", section)
        assert len(steps) > 5
        for name, command, shown in steps:
            shown = shown.replace("/home/", f"{laptop.home}/")
            shown = shown.replace("https://10.77.0.1:8200", team.member.url)
            assert re.fullmatch(pattern(shown), team.says(name, command)), command
        team.node.extend()
        team.add("max")
        team.share("files/team --with max")
        team.attach("max", "team")
        team.wait_until("kim", "aspen attach ~/team --export team", "is mounted")
        team.does("kim", "mkdir -p src/d/e; echo 1 | tee src/d/f src/d/key; chmod go= src src/d/e src/d/key")
        # rsync leaves a time alone that has the right second, and its chmod then counts as no copy's.
        team.does("kim", "touch -d yesterday src")
        yield team


@pytest.fixture
def team(shared):
    shared.node.extend()
    return shared


def test_a_colleague_owns_and_changes_whatever_has_arrived_in_whichever_way(team):
    team.does(
        "kim",
        """mkdir -p team/ways/tar; cp -r src team/ways/cp; cp -a src team/ways/cpa
        rsync -a src/ team/ways/rsync
        tar -C src -c . | tar -C team/ways/tar -x; cp -a src gone; mv gone team/ways/mv
        python3 -c 'import shutil; shutil.copytree("src", "team/ways/python")'""",
    )
    modes = team.does(
        "ann",
        """for way in team/ways/*; do
            stat -c %a $way/d/key; echo ann >> $way/d/key; touch $way/d/e/new; sed -i s/1/one/ $way/d/f
        done
        find team/ways ! -uid $(id -u) -o ! -gid $(id -g); rm -r team/ways""",
    )
    assert modes == "600\n" * 6


def test_a_reader_changes_nothing_until_he_is_made_a_writer(team):
    for change in "echo m >> team/notes", "rm team/notes", "mkdir team/m", "chmod 777 team/notes":
        assert "Read-only" in team.says("max", change), change
    assert "from kim" in team.does("max", "cat team/notes")
    assert "max" in team.share("files/team --with max --write")["writers"]
    team.wait_until("max", "echo m > team/max && echo written", "written")
    assert team.share("files/team --without max --write")["readers"] == ["max"]
    team.wait_until("max", "echo m > team/max", "Read-only")


def test_a_mode_that_only_hides_is_refused_except_for_a_copy(team):
    for before in (
        "echo s > $f",
        "touch $f",
        "cp -a src/d/f $f",
        "mkdir $f",
        "touch -d 2020-01-01 $f; sleep 5",
    ):
        for hiding in "chmod go= $f", "setfacl -m g::-,o::- $f":
            output = team.says("kim", f"f=team/mine; {before}; {hiding}; rm -r $f")
            assert "not permitted" in output, (before, hiding)
    at_once = """import os
for number in range(50):
    open("team/quick", "w").write("s")
    try: os.chmod("team/quick", 0o600)
    except PermissionError: continue
    print(number); os.remove("team/quick")"""
    assert team.does("kim", f"python3 -c '{at_once}'") == ""
    copies = """for n in 1 2 3; do echo a > team/k$n; done
        cp -p src/d/key team/k1; rsync -a src/d/key team/k2
        python3 -c 'import shutil; shutil.copy2("src/d/key", "team/k3")'; stat -c %a team/k[123]"""
    assert team.does("kim", copies) == "600\n" * 3
    team.does("kim", "echo s > team/run; chmod 755 team/run; chmod 640 team/run; chmod 444 team/run")
    assert DENIED in team.says("ann", "echo t >> team/run")


def test_no_laptop_opens_the_folder_to_the_users_of_a_member(team):
    team.does(
        "kim",
        """rsync -a src/ team/; rsync -a src/ team/; cp -a src/. team/
        chmod 777 team; setfacl -m u:1500:rwx team; setfacl -dm u:1500:rwx team""",
    )
    assert (
        team.node.sh("stat -c '%a %u %g' files/team; getfacl -s files/team") == f"750 {SHARE_ID} {SHARE_ID}\n"
    )
    assert DENIED in team.laptop.says("ls kim/team", uid=0)


def test_colleagues_with_one_uid_share_the_trash_and_undo_each_others_removal(team):
    for name in "kim", "ann":
        team.does(name, f"echo x > team/{name}.txt; gio trash team/{name}.txt")
    team.does("kim", "cp -a src team/site")
    take_moment(team.node)
    team.does("kim", "rm -r team/site")
    take_moment(team.node)
    restored = team.does("ann", "aspen files rollback team/site > /dev/null; stat -c %a team/site/d/key")
    assert restored.endswith("600\n")


def test_a_rollback_gives_private_modes_back_after_a_wrong_chmod(team):
    team.does("kim", "cp -a src team/opened")
    moment = take_moment(team.node)
    team.does("kim", "chmod -R 777 team/opened")
    time = datetime.fromisoformat(moment.removeprefix("~").replace("-", ""))
    team.does("ann", f"aspen files rollback team/opened --before {time.isoformat()}")
    assert team.does("kim", "stat -c %a team/opened/{.,d/e,d/key,d/f}") == "700\n700\n600\n644\n"


def test_other_owners_keep_their_rights_and_get_no_strangers_name(team):
    team.node.sh(f"""cd files/team; mkdir others; cd others; echo o | tee root one same; chmod 600 same
        chown 1 one; chown {LOCAL} same""")
    assert team.does("kim", "stat -c %u team/others/{root,one,same}") == "0\n65530\n65530\n"
    for script in "echo k >> team/others/root", "cat team/others/same", "touch team/others/new":
        assert DENIED in team.says("kim", script), script


@pytest.mark.parametrize("name", ["kim", "max"])
def test_a_watcher_gets_the_changes_that_root_makes_on_a_member(team, name):
    watching = """import json, os, pathlib, sys
from tests.support.mount.watching import Watcher
watcher = Watcher(pathlib.Path(sys.argv[1]), "d", uid=os.getuid())
for line in sys.stdin:
    print(watcher.until(*json.loads(line)), flush=True)"""
    folder = f"team/watched-by-{name}"
    team.node.sh(f"umask 022; mkdir -p files/{folder}/d")
    with team.laptop.start(f"exec python -c {shlex.quote(watching)} {name}/{folder}") as watcher:
        for script, events in (
            (":", []),
            ("echo 1 > f", ["CREATE d/f", "CLOSE_WRITE d/f"]),
            ("echo 2 >> f", ["MODIFY d/f"]),
            ("rm f", ["DELETE d/f"]),
        ):
            team.node.sh(f"umask 022; cd files/{folder}/d; {script}")
            print(json.dumps(events), file=watcher.stdin)
            answer = watcher.stdout.readline()
            assert answer.startswith("["), answer + watcher.stdout.read()


def test_an_existing_folder_is_surveyed_and_its_share_adopts_a_new_owner(team):
    team.node.sh(f"""cd files; install -d -o {SERVICE} -g {SERVICE} www www/many; cd www
        {AS_SERVICE} sh -ec 'echo i > index; ln index inside; echo l > linked; install -m 600 index .env
            cd many; seq 200 | xargs touch; chmod 600 199'
        ln linked ../outside; echo r > roots""")
    state = "find files/www -printf '%p %m %U %G\n' | sort"
    before = team.node.sh(state)
    refusal = team.refused("share files/www --with kim --write")
    assert re.search(
        r"2 private.*\.env.*many/199.*1 with a hard link.*linked.*1 of other.*chown -Rh 33", refusal
    )
    assert "other owners" not in team.refused("share files/www --with kim")
    assert "www" not in team.names()
    assert team.share("files/www --with kim --write --force")["uid"] == SERVICE
    assert team.node.sh(state) == before
    team.attach("kim", "www")
    team.does("kim", "cp -a src www/")
    team.node.sh(f"cd files/www; {AS_SERVICE} sh -ec 'cat src/d/key; rm -r src'")

    team.node.sh("cd files/www; rm -r .env many linked; chown -R 34:34 .")
    assert team.share("files/www --with kim --write")["uid"] == 34
    team.wait_until("kim", "echo k >> www/roots && touch www/new && stat -c %u www/new", str(LOCAL))
    assert team.node.sh("stat -c %u files/www/new") == "34\n"


def test_a_login_gets_no_files_by_sharing(team):
    team.node.sh("mkdir files/pay files/empty; echo p > files/pay/roll")
    for path in "files/pay", "files/empty", "files/pay/new":
        assert "ask root" in team.says("ann", f"aspen share {path} --with ann --force"), path
    for words in "", "files/mine --with kim", "files/team --end", "files/team --without max":
        assert "sys/shares" in team.says("kim", f"aspen share {words}"), words
    team.node.aspen("snapshot", "create", "before")
    take_moment(team.node)
    team.node.sh("mv files/pay files/paid")
    team.does("ann", "aspen share files/pay --with ann --write")
    team.attach("ann", "pay")
    take_moment(team.node)
    assert "roll" not in team.says(
        "ann", "ls -R pay pay/.snapshots/ pay/.snapshots/*/ pay/.snapshots/before/"
    )
    # An interrupted call leaves such a folder.
    team.node.sh(f"install -d -m 750 -o {SHARE_ID} -g {SHARE_ID} files/begun")
    team.does("ann", "aspen share files/begun --with ann; aspen share files/begun --end")


def test_a_refused_command_makes_nothing(team):
    team.node.sh("touch files/file; ln -s team files/link")
    before = team.names(), team.node.sh("ls files")
    for words, cause in {
        "share files/typo --with kim --with @deb": "unknown name '@deb'",
        "share files/typo --with root": "unknown name",
        "share files/file --with kim": "is a file",
        "share files/link --with kim": "symbolic link",
        "share files/no/parent --with kim": "create it first",
        "share files/../kv --with kim": "'..'",
        "share files --with kim": "as a whole",
        "share kv/shop --with kim": "aspen secrets allow",
        "share forge/app --with kim": "aspen forge set",
        "share files/Ä --with kim": "--name",
        "share files/second --name team --with kim": "choose another",
        "share files/team --name other --with kim": "is shared as team",
        "share files/team --without max --without kim": "does not list kim",
        "share files/typo --end": "is not shared",
        "export create team files/team --replace": "is a share",
        "export delete team": "is a share",
        "export line team": "is a share",
        "client add team ci": "is a share",
    }.items():
        assert cause in team.refused(words), words
    assert (team.names(), team.node.sh("ls files")) == before
    assert team.share(f"{team.node.mountpoint}/files/team")["readers"] == ["max"]


def test_concurrent_commands_make_one_share_with_all_their_people(team):
    with ThreadPoolExecutor() as pool:
        names = ["ann", "kim", "max", "@dev"]
        list(pool.map(lambda name: team.node.call("share.add", path="files/race", who=[name]), names))
    assert team.share("files/race")["readers"] == sorted(names)


def test_an_inner_share_follows_its_path_and_its_name_passes_no_right_on(team):
    assert team.share("files/team/hr --with max --write")["also_in"] == ["team"]
    team.attach("max", "hr")
    team.does("max", "echo pay > hr/roll")
    team.does("kim", "cat team/hr/roll; mv team/hr team/hr2")
    team.wait_until("max", "cat hr/roll || echo gone", "gone")
    team.does("kim", "mv team/hr2 team/hr")
    team.wait_until("max", "cat hr/roll", "pay")
    team.share("files/team/hr --end")
    team.wait_until("max", "cat hr/roll", DENIED)
    assert "exports/hr" not in team.node.aspen("access", "show", "max").decode()

    # These two are left over from an export of that name.
    team.write("identity/grants", name="max", allow=["exports/hr"])
    team.node.aspen("identity", "group", "export-hr", "--policies", "export-hr", "--add", "max")
    made = team.share("files/hr --with kim")
    assert (made["writers"], made["readers"], made["policies"]) == ([], ["kim"], [])
    assert "may not use" in team.says("max", "aspen attach ~/again --export hr")


def test_each_right_is_listed_everywhere_and_ends(team):
    team.add("eve", "--group", "dev")
    team.node.aspen("identity", "group", "future", "--policies", "default")
    team.share("files/plans --with eve --with @future")
    team.share("files/plans --with @dev --write")
    for policy, path in ("wide", "exports/pl*"), ("unheld", "exports/*"), ("elsewhere", "exports/other"):
        team.write(f"sys/policies/acl/{policy}", policy=f'path "{path}" {{ capabilities = ["read"] }}')
    team.write("auth/token/create", policies=["wide", "elsewhere"])
    listing = team.node.aspen("share", "files/plans").decode()
    assert re.search(r"plans +files/plans +@dev +@future,eve +-\n.*administrators.*: ann\n", listing)
    assert re.findall(r"the policy (\S+)", listing) == ["wide"]
    assert re.search(
        r"@future +read .*the share plans", team.node.aspen("access", "who", "exports/plans").decode()
    )
    preview = team.node.aspen("identity", "revoke", "eve", "--dry-run").decode()
    assert re.search(r"to read the share plans .*aspen share files/plans --without eve", preview)
    assert re.search(r"to write the share plans .*through @dev", preview)

    member = team.member
    member.browse("/sign-in", mount="userpass", username="ann", password=PASSWORD)
    eve = json.loads(team.node.aspen("access", "show", "eve", "--json"))["id"]
    for page in f"/people/{eve}", "/groups?name=dev":
        assert re.search(
            r"files/(<wbr>)?plans</code>\s*<span[^>]*>for reading and writing", member.browse(page)
        )

    team.attach("eve", "plans")
    assert "eve can still read and write it" in team.share("files/plans --without eve")["notes"][0]
    team.does("ann", "aspen share files/plans --without @dev")
    team.wait_until("eve", "ls plans", DENIED)
    records = [json.loads(line) for line in team.node.aspen("audit", "search", "ann", "--json").splitlines()]
    assert "share.remove" in json.dumps(records)


def test_a_guest_mounts_only_her_share_until_she_is_offboarded(team):
    invitation = team.node.aspen("account", "invite", "gus", "--guest").decode()
    link = re.search(r"\S+/invitation#\S+", invitation)[0]
    passwords = dict.fromkeys(("new_password", "repeated_password"), PASSWORD)
    team.member.browse("/invitation/accept", password_link=link, action="without-factor", **passwords)
    team.log_in("gus")
    team.share("files/audit --with gus --write")
    assert "demo:/files/audit" in team.attach("gus", "audit")  # in the line that mounts it again
    team.does("gus", "echo g > audit/report")
    assert "may not use" in team.says("gus", "aspen attach ~/team --export team")
    team.node.aspen("identity", "disable", "gus")
    team.wait_until("gus", "cat audit/report", DENIED)
    assert "files/audit" in team.node.aspen("identity", "revoke", "gus").decode()


def test_a_reader_with_the_previous_release_reads_and_cannot_write(team):
    team.share("files/older --with max")
    team.node.sh("echo old > files/older/f; chown --reference=files/older files/older/f")
    with closing(releases.PREVIOUS()) as release:
        release.path.chmod(0o755)
        attach = f"PYTHONPATH={release.path} aspen attach ~/older --export older --subtree /files/older"
        assert "everybody in this share" not in team.does("max", attach)
        assert re.fullmatch(r"old\n.*Read-only.*\n", team.says("max", "cat older/f; echo m >> older/f"))
        team.does("max", "fusermount3 -u older")
