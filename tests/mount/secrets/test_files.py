"""secrets/ as programs use it: shells, editors, copies; other users; transit and PKI by plain files."""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.mount.mounting import Mount
from tests.support.secrets.people import rule
from tests.support.waiting import DEADLINE_S

NOBODY = 65534


@pytest.fixture(scope="module")
def opened() -> Iterator[Mount]:
    """A mount of its own, with secrets that are open."""
    mount = Mount()
    try:
        mount.start()
        mount.aspen("secrets", "init")
        yield mount
    finally:
        mount.close()


@pytest.fixture
def mount(opened: Mount) -> Iterator[Mount]:
    opened.extend()
    yield opened
    opened.rest()
    opened.assert_healthy()


@pytest.fixture
def here(mount: Mount) -> Path:
    return mount.mountpoint / "secrets"


def sh(here: Path, script: str, *, uid: int = 0) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "bash", "-c", script],
        cwd=here,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


def versions(mount: Mount, path: str) -> int:
    return len(json.loads(mount.aspen("secrets", "history", path, "--json"))["versions"])


def test_what_a_shell_writes_by_several_programs_is_one_version(mount: Mount, here: Path) -> None:
    sh(here, "{ cat /dev/null; /bin/echo one; /bin/echo two; } > secret/several")
    assert (here / "secret/several").read_text() == "one\ntwo\n"
    assert versions(mount, "secret/several") == 1


@pytest.mark.needs("tracing")
def test_appending_changing_in_place_and_cutting_make_versions(mount: Mount, here: Path) -> None:
    path = here / "secret/parts"
    path.write_text("a")
    sh(here, "printf b >> secret/parts")
    assert path.read_text() == "ab"
    with path.open("r+") as file:
        file.seek(1)
        file.write("cd")
        file.flush()
        os.ftruncate(file.fileno(), 2)
    assert path.read_text() == "ac"
    path.write_text("")
    assert path.read_text() == ""
    assert versions(mount, "secret/parts") == 4


def test_a_reader_keeps_the_version_that_it_opened(here: Path) -> None:
    path = here / "secret/kept"
    path.write_text("old old")
    with path.open() as reader:
        assert reader.read(3) == "old"
        path.write_text("new new")
        assert reader.read() == " old"
    assert path.read_text() == "new new"


@pytest.mark.needs("tracing")
def test_who_changes_a_version_that_is_not_the_newest_any_more_is_told(mount: Mount, here: Path) -> None:
    path = here / "secret/race"
    path.write_text("a")
    slow = os.open(path, os.O_RDWR)
    os.pwrite(slow, b"b", 1)
    path.write_text("other")
    with pytest.raises(BlockingIOError):
        os.close(slow)
    assert "may not have been stored" in mount.new_log()
    assert path.read_text() == "other"


def test_programs_that_save_by_renaming_work(mount: Mount, here: Path) -> None:
    path, new = here / "secret/saved", here / "secret/.saved.new"
    path.write_text("1")
    new.write_text("2")
    new.rename(path)
    assert path.read_text() == "2"
    assert not new.exists()
    assert versions(mount, "secret/saved") == 2


def test_fields_versions_and_metadata_are_files(mount: Mount, here: Path) -> None:
    mount.aspen("secrets", "put", "secret/db", "user=app", "password=-", stdin=b"p\xc3\xa4ss")
    mount.aspen("secrets", "put", "secret/db", "user=app")
    assert os.listdir(here / "secret/db.d") == ["user"]
    assert (here / "secret/db.d/user").read_text() == "app"
    assert json.loads((here / ".versions/secret/db/1").read_text())["password"] == "päss"
    (here / ".metadata/secret/db").write_text('{"max_versions": 3, "custom_metadata": {"owner": "ops"}}')
    shown = json.loads((here / ".metadata/secret/db").read_text())
    assert (shown["max_versions"], shown["custom_metadata"]) == (3, {"owner": "ops"})
    assert "db.d" not in os.listdir(here / "secret")


def test_a_secret_and_others_below_its_name_live_side_by_side(mount: Mount, here: Path) -> None:
    mount.aspen("secrets", "put", "secret/both", "value=itself")
    mount.aspen("secrets", "put", "secret/both/below", "value=other")
    assert sorted(os.listdir(here / "secret/both")) == ["%value", "below"]
    assert (here / "secret/both/%value").read_text() == "itself"


def test_a_user_without_rights_sees_the_mounts_and_nothing_in_them(here: Path) -> None:
    said = sh(here, "ls -la . .versions .metadata", uid=NOBODY - 1)
    assert (said.returncode, said.stderr) == (0, "")
    assert "Permission denied" in sh(here, "ls secret", uid=NOBODY - 1).stderr


def test_a_user_makes_the_directories_in_which_he_may_write_and_no_others(mount: Mount, here: Path) -> None:
    mount.aspen("secrets", "allow", "--write", "daemon", "secret/ops/own/")
    mount.aspen("secrets", "allow", "daemon", "secret/ops/read/")
    said = sh(here, "mkdir -p secret/ops/own && echo new > secret/ops/own/a && cat secret/ops/own/a", uid=1)
    assert said.stdout == "new\n", said
    for name in ("ops/read", "ops/other", "opsx"):
        assert "Permission denied" in sh(here, f"mkdir secret/{name}", uid=1).stderr


def test_a_wildcard_makes_no_directory_where_a_deny_holds(mount: Mount, here: Path) -> None:
    rules = b"""path "secret/data/+/own" { capabilities = ["create"] }
                path "secret/data/closed*" { capabilities = ["deny"] }"""
    mount.aspen("secrets", "write", "sys/policies/acl/wild", "policy=-", stdin=rules)
    mount.aspen("secrets", "write", "auth/unix/users/bin", "uid=2", "policies=wild")
    (here / "secret/closed").write_text("kept")
    assert sh(here, "mkdir secret/open && rmdir secret/open", uid=2).returncode == 0
    assert "Permission denied" in sh(here, "mkdir secret/closed", uid=2).stderr
    assert (here / "secret/closed").read_text() == "kept"


def test_another_user_sees_what_a_policy_allows_and_nothing_else(mount: Mount, here: Path) -> None:
    (here / "secret/web").mkdir()
    (here / "secret/web/key").write_text("for the web")
    (here / "secret/private").write_text("for root")
    said = sh(here, "cat secret/web/key", uid=NOBODY)
    assert said.returncode, said
    mount.aspen("secrets", "allow", "nobody", "secret/web/")
    assert sh(here, "cat secret/web/key", uid=NOBODY).stdout == "for the web"
    assert sh(here, "stat -c '%U %a' secret/web/key", uid=NOBODY).stdout == "nobody 400\n"
    assert sh(here, "stat -c '%U %a' secret/web/key").stdout == "root 600\n"
    assert "No such file" in sh(here, "cat secret/private", uid=NOBODY).stderr
    assert sh(here, "ls secret", uid=NOBODY).stdout == "web\n"
    assert "denied" in sh(here, "echo x > secret/web/key", uid=NOBODY).stderr


def test_several_users_at_once_get_their_own_answers(mount: Mount, here: Path) -> None:
    (here / "secret/shared").write_text("s")
    mount.aspen("secrets", "allow", "nobody", "secret/shared")
    loop = "for i in $(seq 150); do cat secret/shared || exit 1; done"
    running = [
        subprocess.Popen(
            ["bash", "-c", loop],
            cwd=here,
            user=uid,
            group=uid,
            extra_groups=[],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        for uid in (0, NOBODY, 0, NOBODY)
    ]
    for process in running:
        out, err = process.communicate(timeout=DEADLINE_S)
        assert (out, err, process.returncode) == (b"s" * 150, b"", 0)


def test_transit_answers_by_the_file_that_was_written_to(here: Path) -> None:
    (here / "transit/app").mkdir()
    said = sh(
        here,
        """
        exec 3<>transit/app/encrypt; printf hello >&3; sealed=$(cat <&3)
        exec 4<>transit/app/decrypt; printf %s "$sealed" >&4; cat <&4
        printf again >&3; cat <&3 | cut -c -9
        printf %s "$sealed" | cut -c -9
    """,
    )
    assert said.stdout == "hellovault:v1:\nvault:v1:\n", said


def test_a_directory_is_a_certificate(mount: Mount, here: Path) -> None:
    mount.aspen("secrets", "write", "pki/root/generate/internal", "common_name=CA", "key_type=ec")
    mount.aspen(
        "secrets",
        "write",
        "pki/roles/web",
        "allowed_domains=example.com",
        "allow_subdomains=true",
        "ttl=1h",
        "key_type=ec",
    )
    issued = here / "pki/roles/web/www.example.com"
    issued.mkdir()
    verify = "cat pki/ca.pem pki/crl.pem > $0; openssl verify -crl_check -CAfile $0 /dev/stdin"
    text = (issued / "cert.pem").read_text()
    chain = mount.base / "chain.pem"

    def verified() -> str:
        done = subprocess.run(
            ["bash", "-c", verify, str(chain)],
            cwd=here,
            input=text,
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
        return done.stdout + done.stderr

    assert "OK" in verified()
    assert "PRIVATE KEY" in (issued / "key.pem").read_text()
    with pytest.raises(OSError, match="Invalid argument"):
        (here / "pki/roles/web/evil.org").mkdir()
    assert not (here / "pki/roles/nobody").exists()
    issued.rmdir()
    assert "certificate revoked" in verified()


def test_a_request_that_is_dropped_in_is_signed(mount: Mount, here: Path) -> None:
    mount.aspen("secrets", "write", "pki/roles/any", "allow_any_name=true", "key_type=ec", "ttl=1h")
    request = (
        "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null"
        " -subj /CN=a.example.net > pki/roles/any/csr/a.csr"
    )
    assert not sh(here, request).returncode
    assert "a.example.net" in sh(here, "openssl x509 -noout -subject -in pki/roles/any/csr/a.pem").stdout
    assert sh(here, "echo nonsense > pki/roles/any/csr/b.csr; cat pki/roles/any/csr/b.pem").returncode
    assert "may not have been stored" in mount.new_log()


def test_no_page_of_a_secret_stays_in_the_kernels_cache(here: Path) -> None:
    path = here / "secret/large"
    path.write_bytes(b"x" * 100_000)
    assert path.read_bytes() == b"x" * 100_000
    assert sh(here, "fincore --noheadings --output PAGES secret/large").stdout.split() == ["0"]


def test_a_group_that_may_read_does_not_open_the_door_for_the_same_user_without_it(
    mount: Mount, here: Path
) -> None:
    (here / "secret/team").write_text("for the team")
    mount.aspen("secrets", "allow", "@33", "secret/team")

    def reads(gid: int) -> bool:
        done = subprocess.run(
            ["cat", "secret/team"],
            cwd=here,
            user=1234,
            group=gid,
            extra_groups=[],
            capture_output=True,
            timeout=30,
            check=False,
        )
        return done.stdout == b"for the team"

    assert [reads(gid) for gid in (34, 33, 34, 33, 34)] == [False, True, False, True, False]
    running = [
        subprocess.Popen(
            ["bash", "-c", "for i in $(seq 100); do cat secret/team; done"],
            cwd=here,
            user=1234,
            group=gid,
            extra_groups=[],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        for gid in (33, 34)
    ]
    allowed, refused = (process.communicate(timeout=DEADLINE_S)[0] for process in running)
    assert (allowed, refused) == (b"for the team" * 100, b"")


def test_a_shell_completes_paths_of_secrets_and_never_values(mount: Mount) -> None:
    mount.aspen("secrets", "write", "sys/mounts/complete/kv", "type=kv")
    for path in ("app", "app0", "app/db", "apple", "zoo"):
        mount.aspen("secrets", "put", f"complete/kv/{path}", "canary=canary")

    def offered(words: str) -> list[str]:
        environment = {
            "_ASPEN_COMPLETE": "bash_complete",
            "COMP_WORDS": f"aspen secrets {words}",
            "COMP_CWORD": "3",
        }
        done = subprocess.run(
            ["aspen"],
            env={**mount.environment, **environment},
            capture_output=True,
            text=True,
            timeout=30,
            check=True,
        )
        assert done.stderr == ""
        return [line.removeprefix("plain,") for line in done.stdout.split()]

    assert offered("get comp") == ["complete/"]
    assert offered("ls complete/") == ["complete/kv/"]
    names = ("app", "app/", "app0", "apple")
    assert offered("get complete/kv/app") == [f"complete/kv/{name}" for name in names]
    assert offered("put complete/kv/app0") == ["complete/kv/app0"]
    assert offered("history complete/kv/app/") == ["complete/kv/app/db"]
    assert offered("rm complete/kv/app/db/canary") == []
    assert offered("get pk") == []


def test_every_key_has_the_path_below_keys_that_it_has_in_kv(mount: Mount, here: Path) -> None:
    long = "x" * 253
    names = [
        "%empty/a",
        "d/%empty",
        "d/%value",
        "%2E",
        "%2E%2E/b",
        "n%00l",
        "caf\udce9",
        "%25empty",
        "%25value",
    ]
    names += [f"{long[:251]}%+/xx{rest}" for rest in ("aaa", "ccc/d")] + [long + "b"]
    kv, keys = mount.mountpoint / "kv/%empty/odd", here / "keys/%empty/odd"
    for name in [*names, "50%25"]:
        (kv / name).parent.mkdir(parents=True, exist_ok=True)
        (kv / name).write_text(ascii(name))
    found = [str(Path(top, name).relative_to(keys)) for top, _, files in os.walk(keys) for name in files]
    assert sorted(found) == sorted([*names, "50%"]), "a name that needs no escape stays as it was released"
    for name in names:
        assert (keys / name).read_text() == ascii(name)
        (keys / name).write_text("new")
        assert (kv / name).read_text() == "new"
    mount.aspen("secrets", "write", "sys/policy/odd", 'policy=path "keys//odd/d" { capabilities = ["read"] }')
    mount.aspen("secrets", "write", "auth/unix/users/odd", "uid=4711", "policies=odd")
    assert sh(here, f"cat {keys}/d/%value", uid=4711).stdout == "new"
    assert sh(here, f"cat {keys}/d/%empty", uid=4711).returncode
    (keys / "d/%empty").unlink()
    assert mount.aspen("kv", "get", "/odd/d") == b"new"


def test_a_guarded_directory_of_kv_is_open_by_policy_alone(mount: Mount, here: Path) -> None:
    kv = mount.mountpoint / "kv"
    mount.aspen("kv", "put", "guarded/db/host", "db1")
    mount.aspen("kv", "put", "open", "1")
    plain = here.parent / "kv/guarded/db/host"
    assert sh(here, f"cat {plain}", uid=NOBODY).stdout == "db1"
    mount.aspen("secrets", "guard", "guarded/")
    for command in (
        f"cat {plain}",
        f"ls {kv}/guarded",
        f"rm -f {plain}",
        "cat keys/guarded/db/host",
        "ls keys",
    ):
        assert sh(here, command, uid=NOBODY).returncode, command
    assert sh(here, f"cat {kv}/open", uid=NOBODY).stdout == "1"
    mount.aspen("secrets", "allow", "nobody", "keys/guarded/db/", "--write")
    assert sh(here, "cat keys/guarded/db/host; ls keys/guarded/db", uid=NOBODY).stdout == "db1host\n"
    assert not sh(
        here, "printf db2 > keys/guarded/db/host; printf 1 > keys/guarded/db/port", uid=NOBODY
    ).returncode
    assert mount.aspen("kv", "get", "guarded/db/host") == b"db2"
    assert plain.with_name("port").read_text() == "1"
    assert sh(here, f"cat {plain}", uid=NOBODY).returncode
    mount.aspen("secrets", "guard", "guarded/", "--remove")
    assert sh(here, f"cat {plain}", uid=NOBODY).stdout == "db2"


@pytest.mark.parametrize("name", ["secret/edited", "keys/edited"])
def test_an_open_file_is_cut_and_extended_within_its_bound(here: Path, name: str) -> None:
    path = here / name
    path.write_bytes(b"a long value")
    with path.open("r+b", buffering=0) as file:
        file.write(b"short")
        file.truncate()
        os.pwrite(file.fileno(), b"!", 7)
        with pytest.raises(OSError, match="too large"):
            os.pwrite(file.fileno(), b"x", 1 << 30)
    assert path.read_bytes() == b"short\0\0!"
    assert not sh(here, f"truncate -s 0 {name}").returncode
    assert path.read_bytes() == b""


def test_a_working_directory_stays_usable_while_other_users_come_by(mount: Mount, here: Path) -> None:
    mount.aspen("secrets", "put", "secret/visited/key", "value=v")
    mount.aspen("secrets", "allow", "nobody", "secret/visited/")
    inside = here / "secret/visited"
    visits = "".join(
        f"setpriv --reuid={uid} --regid={uid} --clear-groups cat {inside}/key; " for uid in (NOBODY, 4321)
    )
    assert sh(inside, visits + "cat key; ls; realpath key").stdout == f"vvkey\n{inside}/key\n"


def test_removing_and_renaming_ask_the_policy_of_the_caller(mount: Mount, here: Path) -> None:
    """Not that of the process that has entered the directory."""
    mount.aspen("secrets", "put", "secret/inherited/key", "value=v")
    mount.aspen("secrets", "allow", "@40", "secret/inherited/", "--write")
    mount.aspen("secrets", "allow", "@41", "secret/inherited/")
    for change in ("os.unlink('key')", "os.rename('key', 'other')"):
        script = (
            "import os; os.setresgid(40, 40, 41); os.setuid(1234); os.chdir('secret/inherited'); "
            f"os.setresgid(41, 41, 41); print(open('key').read()); {change}"
        )
        said = sh(here, f'{shlex.quote(sys.executable)} -c "{script}"')
        assert said.stdout == "v\n"
        assert "PermissionError" in said.stderr


def test_an_open_secret_stays_usable_without_its_name(here: Path) -> None:
    script = "printf a > was; exec 3< was 4>> was; mv was is; printf b | cat >&4; exec 4>&-; cat - is <&3"
    assert sh(here / "secret", script).stdout == "aab"
    assert not (here / "secret/was").exists()


def test_editing_a_denied_secret_shows_no_copy_and_the_check_names_what_is_left(
    mount: Mount, here: Path
) -> None:
    policy = rule("secret/+/denied/*", "read", "list") + rule("secret/data/denied/root", "deny")
    mount.aspen("secrets", "policy", "put", "denied", "-", stdin=policy.encode())
    mount.aspen("secrets", "write", "auth/unix/users/denied", "uid=4321", "policies=denied")
    look = "setpriv --reuid=4321 --regid=4321 --clear-groups grep -rlas hunter2 secret/denied"
    said = sh(
        here,
        f"""set -e; mkdir secret/denied; echo hunter2 | tee secret/denied/root > secret/denied/open
        vim -u NONE -N -i NONE -e --cmd 'set backupskip=' -c 'normal oport=1' -c preserve \\
            -c '!(grep -rla hunter2 secret/denied | sort; echo; {look}) > {mount.base}/seen' -c wq \\
            secret/denied/root > /dev/null
        sed -i s/=1/=2/ secret/denied/root; sed -i.bak s/=2/=3/ secret/denied/root
        cat {mount.base}/seen secret/denied/root.bak; {look} || true""",
    )
    assert said.stdout.replace("secret/denied/", "").split("\n") == [
        *(".root.swp", "open", "root", "", "open"),
        *("hunter2", "port=2", "open", ""),
    ], said
    assert versions(mount, "secret/denied/root") == 4
    assert {*os.listdir(here / ".metadata/secret/denied")} - {"4913"} == {"open", "root", "root.bak"}

    for odd in ("it's $(odd).bak", "new\nline.bak"):
        (here / "secret/denied" / odd).write_text("hunter2")
        (here / "secret/denied" / odd).unlink()
    assert f"secret/denied/{odd}" in json.loads(mount.aspen("check", "--json"))["leftovers"]
    for line in [line for line in mount.aspen("check").decode().splitlines() if "rm --all" in line]:
        words = sh(here, f"printf '%s\\0' {line}").stdout.split("\0")
        mount.aspen(*words[1:-1])
    assert "leftovers" not in json.loads(mount.aspen("check", "--json"))
    assert odd not in os.listdir(here / ".metadata/secret/denied")
