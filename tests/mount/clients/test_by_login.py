"""People mount an export with `--trust login`, on a laptop where they are not root.

Ann's account on the member is 5001, in the groups dev and web. Her laptop has other numbers, and those clash:
its uid is Bob's on the member, and its gid is that of web.
"""

import json
import re
import shlex
from contextlib import closing, contextmanager

import pytest

from aspenfs import errors
from aspenfs.features.client_mounts.core import credentials, protocol
from tests.support.mount.bare_client import BareClient, running_loop
from tests.support.mount.clients import ClientHost
from tests.support.mount.clusters import Cluster
from tests.support.mount.laptops import LOCAL, Laptop
from tests.support.mount.mounting import BIN
from tests.support.mount.sessions import pattern, read_page
from tests.support.portable.member import PASSWORD, Member
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = [pytest.mark.mount, pytest.mark.needs("mounts", "devices")]
ANN, BOB, KIM, DEV, OPS, WEB = 5001, LOCAL, 5003, 6000, 6001, LOCAL
DENIED = "Permission denied"


class Team:
    """A member from `aspen setup` with the export `team`, and a laptop on which Ann has mounted that."""

    def __init__(self, node) -> None:
        self.node = node
        self.accounts = node.base / "accounts"
        self.accounts.mkdir()
        users = {"root": 0, "bob": BOB}
        (self.accounts / "passwd").write_text(
            "".join(f"{name}:x:{uid}:{uid}:::\n" for name, uid in users.items())
        )
        self.set_groups("dev", "web")
        node.extra["ASPEN_ACCOUNTS_DIR"] = str(self.accounts)
        self.member = Member(node)
        node.sh(f"install -d -g {DEV} -m 2775 files/team kv/team; setfacl -dm g:{DEV}:rwx files/team")
        node.aspen(
            "export", "create", "team", "files/team", "kv/team", "secrets/secret/team", "--trust", "login"
        )

    def set_groups(self, *of_ann: str) -> None:
        """Gives Ann these groups. Kim and Eva are in all."""
        groups = {"dev": DEV, "ops": OPS, "web": WEB}
        lines = (f"{name}:x:{gid}:kim,eva{',ann' * (name in of_ann)}\n" for name, gid in groups.items())
        (self.accounts / "group").write_text("".join(lines))

    @contextmanager
    def ann_out_of_dev(self):
        self.set_groups("web")
        try:
            yield
        finally:
            self.set_groups("dev", "web")
        self.wait_until("env test -w team/files/team && echo back", "back")

    def add_unix_account(self, name: str, uid: int) -> None:
        with (self.accounts / "passwd").open("a") as passwd:
            passwd.write(f"{name}:x:{uid}:{uid}:::\n")

    def add(self, name: str, uid: int) -> None:
        self.node.aspen("account", "add", name, "--password-file", "-", stdin=PASSWORD.encode())
        self.add_unix_account(name, uid)
        self.node.aspen("identity", "group", "export-team", "--policies", "export-team", "--add", name)

    def log_in(self, name: str) -> None:
        login = f"aspen login {self.member.url} --user {name} --ca-cert {self.member.authority}"
        assert "logged in" in self.laptop.says(login, PASSWORD)

    def as_account(self, uid: int, script: str) -> str:
        """Runs a script on the member with Ann's groups."""
        user = f"setpriv --reuid {uid} --regid {uid} --groups {DEV},{WEB}"
        return self.node.sh(f"{user} bash -c {shlex.quote(script)} 2>&1", check=False)

    def wait_until(self, script: str, expected: str) -> None:
        assert wait_for(lambda: expected in self.laptop.says(script), DEADLINE_S), self.laptop.says(script)

    @contextmanager
    def shell(self, set_up: str):
        """Yields a function that runs a line in one lasting shell of the laptop, and returns its output."""
        with self.laptop.start(
            f'{set_up}; while read -r line; do echo $(eval "$line" 2>&1); done'
        ) as process:

            def run(line: str) -> str:
                print(line, file=process.stdin)
                return process.stdout.readline().strip()

            run(":")
            yield run


@pytest.fixture(scope="module")
def shared():
    with Cluster(1, network=Loopback(1)) as cluster:
        team = Team(cluster[1])
        cluster[1].base.chmod(0o755)
        with closing(Laptop(cluster[1].base)) as team.laptop:
            team.add("ann", ANN)
            team.log_in("ann")
            assert "aspen identity link ann unix:ACCOUNT" in team.laptop.says(
                "aspen attach team --export team"
            )
            team.node.aspen("identity", "link", "ann", "unix:ann")
            assert "is mounted" in team.laptop.says("aspen attach team --export team")
            yield team


@pytest.fixture
def team(shared):
    shared.node.extend()
    return shared


FIXTURE = f"""
f() {{ printf '#!/bin/sh\\necho ran\\n' > $1; chown $2 $1; chmod $3 $1; }}
d() {{ mkdir $1; f $1/in {BOB}:{OPS} 666; chown $2 $1; chmod $3 $1; }}
setfacl -bk .; chown {ANN}:{ANN} .; chmod g-s .
f own {ANN}:{ANN} 644; f own444 {ANN}:{ANN} 444; f own000 {ANN}:{DEV} 077; f own-no-x {ANN}:{DEV} 655
f other {KIM}:{KIM} 644; f other-x {KIM}:{KIM} 754; f ops {KIM}:{OPS} 660; f roots 0:0 640
f dev-rw {KIM}:{DEV} 660; f dev-rx {KIM}:{DEV} 750; f dev-shut {KIM}:{DEV} 607
for name in acl-group acl-masked acl-user acl-web acl-bob; do f $name {KIM}:{KIM} 600; done
setfacl -m g:{DEV}:rwx acl-group; setfacl -m g:{DEV}:rwx,m::r acl-masked; setfacl -m g:{WEB}:rw acl-web
setfacl -m u:{ANN}:r,g:{DEV}:rw acl-user; setfacl -m u:{BOB}:rw acl-bob
f acl-shut {KIM}:{KIM} 666; setfacl -m g:{DEV}:- acl-shut
f bobs {BOB}:{KIM} 600; f web {ANN}:{WEB} 640; f web-rw {KIM}:{WEB} 660; f grouped {ANN}:{DEV} 640
d d-dev {KIM}:{DEV} 2770; d d-ops {KIM}:{OPS} 770; d d-own555 {ANN}:{ANN} 555; d d-x {KIM}:{DEV} 710
d d-acl {KIM}:{KIM} 700; setfacl -m g:{DEV}:rwx d-acl; d d-own100 {ANN}:{ANN} 100
d sticky {KIM}:{DEV} 1770; f sticky/mine {ANN}:{ANN} 644; d sticky-own {ANN}:{ANN} 1777
"""
FILES = """own own444 own000 own-no-x other other-x ops roots dev-rw dev-rx dev-shut acl-group acl-masked
    acl-user acl-web acl-bob acl-shut bobs web-rw""".split()  # noqa: SIM905
FOLDERS = ["d-dev", "d-ops", "d-own555", "d-own100", "d-x", "d-acl"]
OF_FILES = (
    "cat @",
    "./@",
    "echo >> @",
    "perl -e 'truncate q(@), 19 or die $!'",
    "touch -c @",
    "setfattr -n user.a @",
)
OF_FOLDERS = "cd @", "ls @", "stat -c %a @/in", "cat @/in", "touch @/new", "rm -f @/in"
ROWS = [
    *(f"env test -{bit} {name}" for name in FILES + FOLDERS for bit in "rwxO"),
    *(row.replace("@", name) for name in FILES for row in OF_FILES),
    *(row.replace("@", name) for name in FOLDERS for row in OF_FOLDERS),
    *f"""rm -f sticky/in
    mv sticky/in sticky/x
    mv sticky/mine sticky/in
    rm sticky/mine sticky-own/in
    mv d-own555 d-dev/
    chmod 600 own444; echo >> own444; chmod 444 own444; echo >> own444
    chmod 666 dev-rw
    touch -d 2020-01-01 own444 dev-rw
    chgrp {DEV} own dev-rw
    chgrp {OPS} own
    chown {KIM} own
    chgrp --reference=web own-no-x
    sed -i s/ran/two/ grouped web; cp -p web web2; cp -p grouped grouped2; cp -p acl-user acl-copy
    (umask 222; echo a > new444); cat new444; echo b >> new444
    cp own444 copy444; install -m 444 own installed
    ln other link1; ln dev-rw link2
    cd ../../../kv/team; ln grouped linked && rm linked
    setfacl -m g:{DEV}:rwx own; stat -c %a own
    setfacl -m u::r own; env test -w own
    setfacl -m g:{DEV}:r dev-rw
    mkdir shared; setfacl -dm g:{DEV}:rwx shared; umask 077; echo a > shared/f; chmod -R g+s shared
    mkdir p; echo a > p/f; cat p/f; chmod 600 p; cat p/f
    mkdir -p s/t; echo a > s/t/f; cd s/t; chmod 0 ..; cat f; echo b > g; ls
    mkdir -p u/v; echo a > u/v/f; chmod 600 u; echo b > u/v/g; rm u/v/f""".splitlines(),
]


def test_permissions_equal_those_of_the_account_on_a_member(team):
    for side in "member", "laptop":
        team.node.sh(f"mkdir files/team/{side}; cd files/team/{side}; {FIXTURE}")
    team.node.sh(f"cd kv/team; echo a > grouped; chown {KIM}:{DEV} grouped; chmod 660 grouped")
    table = "umask 022\n" + "".join(f'echo $( ({row}) 2>&1; echo "[$?]")\n' for row in ROWS)
    on_member = team.as_account(ANN, f"cd files/team/member; {table}").splitlines()
    on_laptop = team.laptop.says(f"cd team/files/team/laptop; {table}").splitlines()
    assert 100 < sum(not row.endswith("[0]") for row in on_member) < len(ROWS) - 100
    assert dict(zip(ROWS, on_laptop, strict=True)) == dict(zip(ROWS, on_member, strict=True))
    state = "find . | sort | xargs getfacl -n; find . -type f | sort | xargs wc -c"
    assert team.node.sh(f"cd files/team/laptop; {state}") == team.node.sh(f"cd files/team/member; {state}")


def test_a_person_has_only_her_secrets_and_is_named_for_her_changes(team):
    for name in "mine", "other":
        team.node.aspen("secrets", "put", f"secret/team/{name}", f"value={name}")
    team.node.aspen("secrets", "allow", "ann", "secret/team/mine")
    team.wait_until("cat team/secrets/secret/team/mine", "mine")
    assert "No such file" in team.laptop.says("cat team/secrets/secret/team/other")
    assert team.laptop.says("ls team/secrets/secret/team; echo v > team/kv/team/named") == "mine\n"
    assert re.search(r"  ann\b", team.node.aspen("changes", "kv/team/named").decode())
    records = map(json.loads, team.node.aspen("audit", "tail", "-n", "1000").splitlines())
    assert any(
        record.get("entity") == "ann" and record.get("client") and record["version"] for record in records
    )
    assert DENIED in team.laptop.says("ls team/files", uid=0)
    assert "mounted already" in team.laptop.says("aspen attach team --export team")
    assert "hvs." not in team.laptop.says("cat .config/aspenfs/*.client")


def test_snapshots_show_what_the_account_may_read(team):
    team.node.sh(f"""mkdir files/team/past; cd files/team/past; echo old | tee dev ops
        setfacl -b *; chmod 660 *; chgrp {DEV} dev; chgrp {OPS} ops""")
    team.node.aspen("snapshot", "create", "past")
    output = team.laptop.says("cd team/.snapshots/past/files/team/past; cat dev ops")
    assert output == f"old\ncat: ops: {DENIED}\n"


def test_a_rollback_is_told_that_the_member_decides_on_groups(team):
    """It would otherwise skip each file whose group the laptop's user lacks."""
    asking = "getfattr --only-values -n system.aspen.owners team/files/team"
    assert team.laptop.says(asking) == f"0 {DEV}"


def test_a_removed_group_closes_new_paths_and_leaves_open_files(team):
    team.node.sh("cd files/team; mkdir -p dev/sub open/sub; echo a | tee dev/sub/f open/sub/f; chmod 750 dev")
    with team.shell("cd team/files/team; exec 3>> dev/sub/f; cd open/sub") as run:
        assert run("cat ../../dev/sub/f") == "a"
        with team.ann_out_of_dev():
            assert wait_for(lambda: DENIED in run("cat ../../dev/sub/f"), DEADLINE_S)
            assert run("echo b >&3; cat f; ls") == "a f"
        assert run("cat ../../dev/sub/f") == "a b"


def test_a_ticket_serves_neither_a_colleague_nor_its_holder_without_the_group(team):
    team.node.sh("cd files/team; mkdir -p kept/sub; echo a > kept/sub/f; chmod 750 kept")
    team.add("kim", KIM)
    team.node.aspen("identity", "link", "kim", "unix:kim")
    line = credentials.decode(team.node.call("export.line", name="team")["line"].encode())

    def connect(loop, name, abilities=protocol.ABILITIES):
        login = {"operation": "update", "path": f"auth/userpass/login/{name}", "data": {"password": PASSWORD}}
        token = team.node.call("secrets.request", **login)["auth"]["client_token"]
        return closing(BareClient(loop, line.addresses[0], line._replace(token=token), abilities=abilities))

    def verdicts(loop, name):
        with connect(loop, name) as client:
            return client.verdicts([("getattr", (0, ticket)) for _, ticket in references])

    with running_loop() as loop:
        with connect(loop, "ann") as ann:
            references = ann.find("files/team", "kept/sub"), ann.find("files/team", "kept/sub/f")
        assert verdicts(loop, "ann") == ["ok", "ok"]
        assert verdicts(loop, "kim") == ["Stale", "Stale"]
        with team.ann_out_of_dev():
            assert wait_for(lambda: verdicts(loop, "ann") == ["AccessDenied", "Stale"], DEADLINE_S)
        with pytest.raises(errors.AccessDenied, match=r"release 0\.11\.0"):
            connect(loop, "ann", abilities=protocol.REQUIRED_ABILITIES)


def test_each_end_of_a_login_ends_the_mount_until_the_next_one(team):
    team.node.sh("echo plan > files/team/plan")
    read_open_file = "perl -e 'sysseek STDIN, 0, 0; sysread STDIN, $_, 9 or die $!; print' <&3"

    def log_in_again_and_out():
        team.log_in("ann")  # the former token stays valid
        team.laptop.says("aspen logout")

    def identity(*words):
        return lambda: team.node.aspen("identity", words[0], "ann", *words[1:])

    def without_end_date():
        identity("until", "never")()
        identity("enable")()

    team.wait_until("cat team/files/team/plan", "plan\n")
    with team.shell("cd team/files/team; exec 3< plan") as run:
        for end, revive in (
            (log_in_again_and_out, lambda: team.log_in("ann")),
            (identity("disable"), identity("enable")),
            (identity("until", "8s"), without_end_date),  # it must still lie ahead when the node gets it
        ):
            assert run(read_open_file) == "plan"
            end()
            assert wait_for(lambda: DENIED in run("cat plan"), DEADLINE_S)
            assert wait_for(lambda: DENIED in run(read_open_file), DEADLINE_S)
            assert "aspen login" in team.laptop.says("aspen status")
            revive()
            assert wait_for(lambda: run("cat plan") == "plan", DEADLINE_S)


def test_what_would_give_others_a_persons_rights_is_refused(team):
    node = team.node
    node.sh("mkdir files/plain")
    node.aspen("export", "create", "plain", "files/plain")
    for arguments, cause in {
        "export create plain files/plain --replace --trust login": "another name",
        "export create team files/team --replace --trust none": "another name",
        "export create team files/team --replace --user 0": "--user has no effect",
        "export create certificates secrets/aspen-https/roles/web --trust login": "not in a KV engine",
        "client add team laptop": "aspen attach DIR --export team",
    }.items():
        assert cause in node.refused(*arguments.split())
    assert "files and groups" in node.aspen("identity", "link", "eve", "unix:bob", "--dry-run").decode()
    assert "policy export-plain" in team.laptop.says("aspen attach plain --export plain")

    with closing(ClientHost(1, node.network)) as host:  # root mounts with Ann's login
        host.extra |= {"HOME": str(host.base), "XDG_CONFIG_HOME": str(host.base / ".config")}
        login = "login", team.member.url, "--user", "ann", "--ca-cert", str(team.member.authority)
        host.aspen(*login, stdin=PASSWORD.encode())
        attach = "attach", str(host.mountpoint), "--export", "team", "--file", host.credentials_file
        for option in "allow_other", "uid=33":
            assert "--trust login" in host.refused(*attach, "-o", f"state_dir={host.state},{option}")
        host.attach("", "--export", "team")
        node.sh("install -m 600 /dev/null files/team/roots")
        assert DENIED in host.sh("cat files/team/roots 2>&1", check=False)
        assert host.sh("env test -r files/team/roots || echo no") == "no\n"
        assert DENIED in host.sh("setpriv --reuid 33 ls files 2>&1", check=False)


def test_an_invited_person_gets_from_the_line_to_a_file_that_a_colleague_changes(team):
    node, member, laptop = team.node, team.member, team.laptop
    section = read_page("docs/laptop.md").partition("## Keep Unix permissions")[2].partition("\n## ")[0]
    section = section.replace("kim", "eva").replace("team", "crew")  # the other tests have those names
    at_home = "mkdir -p eva; cd eva; HOME=$PWD"
    team.add_unix_account("eva", 5004)
    invitation = node.run(str(BIN / "aspen"), "account", "invite", "eva", "--same-person")
    link = re.search(r"\S+/invitation#\S+", invitation.stdout.decode())[0]
    passwords = dict.fromkeys(("new_password", "repeated_password"), PASSWORD)
    member.browse("/invitation/accept", password_link=link, action="without-factor", **passwords)
    assert "logged in" in laptop.says(f"{at_home}; {invitation.stderr.decode().splitlines()[-1]}", PASSWORD)

    steps = re.findall(r"(?m)^(\w+)\$ (.*)\n((?:(?!\w+\$ |```).*\n)*)", section)
    assert len(steps) > 5
    for host, command, shown in steps:
        command = command.replace("/mnt/aspen", str(node.mountpoint))
        if host == "a":
            output = node.sh(
                f"PATH={BIN}:$PATH; {command.replace('-g dev', f'-g {DEV}').replace(':dev:', f':{DEV}:')}"
            )
        else:
            output = laptop.says(f"{at_home}; {command}") if host == "eva" else team.as_account(ANN, command)
        shown = shown.replace("/home/eva", f"{laptop.home}/eva").replace("https://10.77.0.1:8200", member.url)
        assert re.fullmatch(pattern(shown), output), command
