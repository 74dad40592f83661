"""`aspen secrets` and `aspen audit` on a node alone, and the commands that such a node refuses."""

import errno
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.features.secrets.cli import secrets as commands
from tests.support.control.calling import REFUSED, USAGE, Aspen
from tests.support.mount.mounting import BIN, Mount
from tests.support.waiting import wait_for

FULL = OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture(scope="module")
def alone() -> Iterator[Mount]:
    mount = Mount()
    try:
        yield mount.start()
    finally:
        mount.close()


@pytest.fixture(scope="module")
def shares(alone: Mount) -> list[str]:
    """The current shares; two of them open the secrets."""
    aspen = Aspen(alone.state)
    for line in ("secrets status", "secrets unseal"):
        assert "`aspen secrets init --output FILE`" in aspen(line, REFUSED)
    assert "nothing was changed" in aspen(f"secrets init --output {alone.base}/absent/shares", REFUSED)
    assert "share 1" not in aspen(f"secrets init --shares 2 --threshold 2 --output {alone.base}/first-shares")
    return (alone.base / "first-shares").read_text().splitlines(keepends=True)[:2]


@pytest.fixture
def aspen(alone: Mount, shares: list[str]) -> Iterator[Aspen]:
    alone.extend()
    aspen = Aspen(alone.state)
    aspen("secrets unseal", stdin="".join(shares))
    yield aspen
    alone.rest()
    alone.assert_healthy()


def test_a_file_that_holds_no_key_is_named(alone: Mount, aspen: Aspen) -> None:
    (alone.base / "notes").write_text("share 1: abc\n")
    assert f"{alone.base}/notes: line 1" in aspen(f"secrets opener add notes {alone.base}/notes", REFUSED)


def test_a_host_with_an_opener_opens_the_secrets_at_its_start(alone: Mount, aspen: Aspen) -> None:
    key, secret = alone.base / "key", alone.mountpoint / "secrets/secret/a"
    assert "replaced" not in aspen(f"secrets opener add here {key}.former --if-missing")
    assert "replaced" in aspen(f"secrets opener add here {key}")
    moved = key.rename(alone.base / "moved")
    assert "unchanged:" in aspen(f"secrets opener add here {key} --if-missing")
    assert not key.exists()
    moved.rename(key)
    secret.write_text("1")
    alone.stop()
    alone.start(f"unseal={key}")
    assert secret.read_text() == "1"
    assert aspen("secrets opener ls") == "here\n"
    aspen("secrets opener rm here")
    alone.stop()
    alone.start(f"unseal={key}")
    assert "the secrets stay sealed" in alone.new_log()
    assert f"unseal={key} has failed" in aspen("status", REFUSED)
    assert aspen("secrets status", REFUSED).startswith("sealed")


def test_a_repeated_init_keeps_the_file_of_the_shares(alone, aspen):
    file = alone.base / "first-shares"
    saved = file.read_text()
    assert "root token: " in saved
    assert file.stat().st_mode & 0o777 == 0o600
    for flags in ("", "--again"):
        assert "never overwritten" in aspen(f"secrets init {flags} --output {file}", REFUSED)
    assert "unchanged:" in aspen(f"secrets init --if-missing --output {file}")
    assert file.read_text() == saved


def test_a_rekey_takes_effect_only_with_a_new_file_of_its_shares(alone, aspen, shares, monkeypatch):
    file = alone.base / "second-shares"
    former = "".join(shares)
    rekey = "secrets rekey --shares 2 --threshold 2 --json --output"
    assert "inside a mount" in aspen(f"{rekey} {alone.mountpoint}/files/shares", REFUSED, former)
    aspen(f"{rekey} -", USAGE, former)
    assert "2 key shares are needed" in aspen(f"{rekey} {file}", REFUSED, shares[0])
    with monkeypatch.context() as patch:
        patch.setattr("aspenfs.host.user_files.sync", Mock(side_effect=[None, FULL]))  # after the trial
        assert "keep the former key shares" in aspen(f"{rekey} {file}", REFUSED, former)
    assert not file.exists()

    assert json.loads(aspen(f"{rekey} {file}", stdin=former)) == {"file": str(file)}
    assert "never overwritten" in aspen(f"{rekey} {file}", REFUSED, former)
    shares[:] = file.read_text().splitlines(keepends=True)
    aspen("secrets seal")
    assert "are open" in aspen("secrets unseal", stdin=file.read_text())


def test_output_on_a_full_disk_stops_the_command_before_its_request(alone, aspen, monkeypatch):
    monkeypatch.setattr("os.fsync", Mock(side_effect=FULL))
    before = aspen("secrets list auth/token/accessors")
    assert "No space" in aspen(f"secrets write auth/token/create --output {alone.base}/full", REFUSED)
    assert aspen("secrets list auth/token/accessors") == before
    assert not (alone.base / "full").exists()


def test_output_has_the_whole_answer_after_a_mistyped_field(alone, aspen):
    file = alone.base / "mistyped"
    assert "full response" in aspen(f"secrets write auth/token/create --field tokn --output {file}", REFUSED)
    assert json.loads(file.read_text())["client_token"]


def test_output_of_an_abandoned_rekey_spares_a_later_file_of_that_name(alone, aspen, monkeypatch):
    file = alone.base / "abandoned"

    def wait_at_the_prompt(*_):
        file.unlink()
        file.write_text("the shares of another run")

    monkeypatch.setattr(commands.ShareInput, "next_share", wait_at_the_prompt)
    aspen(f"secrets rekey --output {file}", REFUSED)
    assert file.read_text() == "the shares of another run"


def test_output_that_a_killed_command_has_left_is_not_taken_for_shares(alone, aspen):
    (alone.base / "left").touch()
    assert "the file is empty" in aspen(f"secrets init --output {alone.base}/left", REFUSED)


def test_output_has_the_shares_in_force_after_a_late_ctrl_c(alone, aspen, shares, monkeypatch):
    file = alone.base / "interrupted"
    confirm = commands._confirm_rekey

    def interrupted(*arguments):
        signal.raise_signal(signal.SIGINT)
        confirm(*arguments)

    monkeypatch.setattr(commands, "_confirm_rekey", interrupted)
    former = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    try:
        aspen(f"secrets rekey --shares 2 --threshold 2 --output {file}", 130, "".join(shares))
    finally:
        signal.signal(signal.SIGINT, former)
    aspen("secrets seal")
    assert "are open" in aspen("secrets unseal", stdin=file.read_text())
    shares[:] = file.read_text().splitlines(keepends=True)


def test_a_token_is_saved_in_a_new_file(alone, aspen):
    file = alone.base / "saved-token"
    create = f"secrets write auth/token/create policies=default --field client_token --raw --output {file}"
    assert aspen(create) == ""
    assert "never overwritten" in aspen(create, REFUSED)
    assert "default" in aspen(f"secrets write auth/token/lookup token=@{file}")


def test_after_rekey_only_the_new_shares_open_the_secrets(aspen: Aspen, shares: list[str]) -> None:
    former = "".join(shares)
    assert "2 key shares are needed" in aspen("secrets rekey", REFUSED, shares[0])
    assert aspen("secrets read sys/rekey/init --field started") == "false\n"
    shares[:] = aspen("secrets rekey --shares 3 --threshold 2", stdin=former).splitlines(keepends=True)
    aspen("secrets seal")
    assert aspen("secrets unseal", REFUSED, former).endswith("is wrong; start again\n")
    assert aspen("secrets unseal", stdin=shares[0]).startswith("1 of 2 shares")
    assert json.loads(aspen("secrets unseal --reset --json"))["progress"] == 0
    aspen("secrets unseal", stdin="".join(shares[1:]))
    assert not json.loads(aspen("secrets status --json"))["sealed"]


def test_versions_are_deleted_brought_back_and_destroyed(aspen: Aspen) -> None:
    def states() -> list[str]:
        rows = aspen("secrets history secret/app/db").splitlines()[1:]
        return [row.split()[2].strip("-") for row in rows]

    for number in (1, 2, 3):
        assert json.loads(aspen(f"secrets put secret/app/db n={number} --json"))["version"] == number
    aspen("secrets rm secret/app/db")
    assert "version 3 is deleted" in aspen("secrets get secret/app/db", REFUSED)
    aspen("secrets undelete secret/app/db")
    aspen("secrets rm secret/app/db -v 2")
    aspen("secrets destroy secret/app/db -v 1")
    assert "version 1 is destroyed" in aspen("secrets undelete secret/app/db -v 2 -v 1", REFUSED)
    assert "no version 9" in aspen("secrets destroy secret/app/db -v 3 -v 9", REFUSED)
    aspen("secrets rm secret/app/db -v 2 --all", USAGE)
    aspen("secrets write secret/metadata/app/db delete_version_after=24h")
    aspen("secrets put secret/app/db n=4")
    assert states() == ["destroyed", "deleted", "", "expires"]
    assert aspen("secrets ls secret/app") == aspen("secrets list secret/metadata/app") == "db\n"
    assert json.loads(aspen("secrets ls secret/app/ --json")) == ["db"]
    aspen("secrets rm secret/app/db --all")
    assert "no secrets below secret/app" in aspen("secrets ls secret/app", REFUSED)


def test_fields_come_as_json_or_from_a_hidden_prompt(aspen: Aspen) -> None:
    aspen("secrets put secret/fields -", stdin='\ufeff{"ports": [1, 2], "prompt": "\\u001b[1m$"}')
    assert aspen("secrets get secret/fields --field prompt") == "\x1b[1m$\n"
    assert aspen("secrets get secret/fields --field ports") == "[1, 2]\n"
    assert "hunter2" not in aspen("secrets put secret/fields password", stdin="hunter2\n")
    assert aspen("secrets get secret/fields") == "password  hunter2\n"
    assert "available fields: password" in aspen("secrets get secret/fields --field ports", REFUSED)
    aspen("secrets delete secret/metadata/fields")
    assert "no such secret" in aspen("secrets get secret/fields", REFUSED)


def test_an_answer_that_is_not_json_is_printed_as_it_is(aspen: Aspen) -> None:
    made = aspen("secrets write pki/root/generate/internal common_name=ca key_type=ec --field certificate")
    assert aspen("secrets read pki/ca/pem").strip() == made[made.index("-----BEGIN") :].strip()


def test_reports_in_json_agree_with_those_in_text(aspen: Aspen, shares: list[str], tmp_path: Path) -> None:
    def report(line: str, stdin: str = "") -> Any:
        return json.loads(aspen(f"{line} --json", stdin=stdin))

    for line, field in (
        (f"secrets keygen {tmp_path}/key", "recipient"),
        ("secrets policy show default", "policy"),
        ("audit hash secret/a", "hash"),
    ):
        assert report(line)[field].strip() == aspen(line).strip()
    aspen(f"secrets opener add listed {tmp_path}/key")
    assert report("secrets opener list") == aspen("secrets opener ls").split()
    aspen("secrets opener delete listed")
    assert "secret/data/listed" in report("secrets allow 4711 secret/listed")["rules"][0]["paths"]
    assert report("secrets disallow 4711 secret/listed")["rules"] == []
    assert report("identity group listed --policies default")["policies"] == ["default"]
    new = report("secrets rekey --shares 3 --threshold 2", "".join(shares))["keys_base64"]
    shares[:] = [f"share {number}: {share}\n" for number, share in enumerate(new, 1)]
    aspen("secrets seal")
    aspen("secrets unseal", stdin="".join(shares))


def test_list_takes_the_path_of_secrets_and_delete_points_to_rm(aspen: Aspen) -> None:
    aspen("secrets put secret/guessed/db a=1")
    assert "`aspen secrets rm secret/guessed/db`" in aspen("secrets delete secret/guessed/db", REFUSED)
    assert aspen("secrets list secret/guessed") == "db\n"
    assert aspen("secrets list secret/ --json") == aspen("secrets ls secret/ --json")


def test_a_policy_is_written_listed_and_removed(aspen: Aspen, tmp_path: Path) -> None:
    text = 'path "secret/*" { capabilities = ["read"] }\n'
    (tmp_path / "team.hcl").write_text(text)
    aspen(f"secrets policy put team {tmp_path}/team.hcl")
    assert aspen("secrets policy show team") == text
    assert "team" in aspen("secrets policy ls").splitlines()
    aspen("secrets policy rm team")
    assert "team" not in json.loads(aspen("secrets policy ls --json"))


@pytest.mark.parametrize("mistake", ["put kept -", "rm kept"])
def test_a_replaced_or_removed_policy_returns_by_the_printed_command(alone, aspen, mistake):
    def run(words, stdin):
        command = f"{BIN}/aspen --state-dir {alone.state} secrets policy {words}".split()
        return subprocess.run(command, input=stdin, capture_output=True, text=True, check=True)

    text = '# Ann\'s aspen team\npath "secret/data/$a/*" {\n  capabilities = ["read"]\n}'
    run("put kept -", text)
    assert run("put kept -", text).stderr == ""
    done = run(mistake, 'path "secret/data/b" { capabilities = ["read"] }')
    assert done.stdout == ""
    _, _, undo = done.stderr.partition("to restore the previous policy, run:\n")
    subprocess.run(["sh", "-c", undo], env={"PATH": str(BIN)}, executable="/bin/sh", check=True)
    assert aspen("secrets policy show kept") == text


def test_disallow_names_the_flag_for_a_person_who_has_the_name_of_a_unix_account(aspen: Aspen) -> None:
    aspen("account add games --same-person")
    aspen("secrets allow games secret/play/ --identity")
    assert "add --identity" in aspen("secrets disallow games secret/play/", REFUSED)
    assert "--identity" not in aspen("secrets disallow nobody secret/play/", REFUSED)
    aspen("secrets disallow games secret/play/ --identity")


def test_the_rights_of_a_login_include_those_of_a_unix_account_only_once_that_is_linked(aspen: Aspen) -> None:
    def secrets_of(name: str) -> set[str]:
        credentials = json.loads(aspen(f"access show {name} --json"))["credentials"]
        paths = {rule["path"] for credential in credentials for rule in credential["rules"]}
        return {path.rpartition("/")[2] for path in paths if "/namesake/" in path}

    aspen("account add news --same-person")
    aspen("secrets allow news secret/namesake/of-account")
    aspen("secrets allow userpass:news secret/namesake/of-login")
    assert secrets_of("userpass:news") == {"of-login"}
    assert "the Unix account news is not linked" in aspen("access show userpass:news --json")
    assert secrets_of("news") == {"of-account", "of-login"}
    aspen("identity link news unix:news")
    assert secrets_of("userpass:news") == {"of-account", "of-login"}


def test_a_grant_can_be_taken_back_after_its_engine_is_gone(aspen: Aspen) -> None:
    for mount, kind in (("team/old", "kv"), ("plain", "kv-v1")):
        aspen(f"secrets write sys/mounts/{mount} type={kind}")
        aspen(f"secrets allow 4714 {mount}/a/ {mount}/b --write")
        aspen(f"secrets delete sys/mounts/{mount}")
    assert "nothing is mounted" in aspen("secrets disallow 4714 team/old/c", REFUSED)
    aspen("secrets disallow 4714 team/old/a/ plain/a/")
    assert json.loads(aspen("secrets disallow 4714 team/old/b plain/b --json"))["rules"] == []


def test_a_user_can_be_allowed_a_whole_mount(alone: Mount, aspen: Aspen) -> None:
    aspen("secrets put secret/deep/down value=1")
    aspen("secrets allow 4711 secret/")
    file = alone.mountpoint / "secrets/secret/deep/down"
    assert subprocess.check_output(["cat", file], user=4711, group=4711, extra_groups=[]) == b"1"
    aspen("secrets allow 4712 secret/deep/")
    rights = json.loads(aspen("access who secret/deep/ --json"))["rights"]
    assert {one["action"] for one in rights if one["name"] == "4712"} == {"read", "list"}
    said = aspen("secrets allow 4711 secret/a --write --host other")
    assert "4711 may read secret/\n4711 may write secret/a on other\n" in said
    assert "no member is called 'other'" in said
    assert (
        aspen("secrets disallow 4711 secret/")
        == "4711 may write secret/a on other\n4711 may not read secret/\n"
    )
    for path, said in (
        ("secret/deep", "write secret/deep/"),
        ("secret", "write secret/"),
        ("secret/deep/down.d/value", "allow secret/deep/down,"),
    ):
        assert said in aspen(f"secrets allow 4713 {path}", REFUSED)
    assert subprocess.call(["cat", file], user=4711, group=4711, extra_groups=[])


def test_a_token_of_the_forge_is_made_with_its_policy_and_role_or_not_at_all(aspen: Aspen) -> None:
    aspen("secrets write identity/entity name=gone disabled=true")
    policies = aspen("secrets policy ls")
    assert "disabled" in aspen("forge token gone --read whole", REFUSED)
    assert aspen("secrets policy ls") == policies
    aspen("secrets read auth/token/roles/forge-gone", REFUSED)
    aspen("identity enable gone")
    assert 'path "forge/whole"' in aspen("forge token gone --read whole")
    assert aspen("secrets policy ls") != policies
    assert "gone" in aspen("secrets read auth/token/roles/forge-gone --field allowed_entity_aliases")


def test_guard_closes_the_directory_of_the_keys_to_its_owner_too(alone: Mount, aspen: Aspen) -> None:
    aspen("kv put /service/password hidden")
    os.chown(directory := alone.mountpoint / "kv/%empty/service", 4711, 4711)
    assert "no longer belongs to uid 4711" in aspen("secrets guard /service/")
    assert wait_for(lambda: (directory.stat().st_uid, directory.stat().st_mode) == (0, 0o40700), 30)
    aspen("kv put plain/a 1")
    assert "write plain/ or %empty/plain/" in aspen("secrets guard /plain/", REFUSED)
    assert "is a key" in aspen("secrets guard plain/a", REFUSED)


def test_no_key_of_the_secrets_is_accepted_in_the_mount(alone: Mount, aspen: Aspen, tmp_path: Path) -> None:
    (link := tmp_path / "link").symlink_to(alone.mountpoint / "files")
    for command in (
        "opener add boot ",
        "replace-root ",
        f"replace-root {tmp_path}/shares --opener a=",
    ):
        assert "inside a mount" in aspen(f"secrets {command}{link}/key", REFUSED)
    assert not (link / "key").exists()
    assert "inside the mount" in aspen(f"restart -o unseal={link}/key", REFUSED)
    assert "age1" in aspen(f"secrets keygen {link}/key")  # it may be for SOPS
    assert "inside a mount" in aspen(f"secrets opener add boot {link}/key", REFUSED)


def test_shares_in_the_mount_unseal_only_after_they_are_moved_out(
    alone: Mount, aspen: Aspen, shares: list[str], tmp_path: Path
) -> None:
    def unseal(file: Path) -> subprocess.CompletedProcess[str]:
        with file.open() as stdin:
            command = [BIN / "aspen", "--state-dir", alone.state, "secrets", "unseal"]
            return subprocess.run(command, stdin=stdin, capture_output=True, text=True, check=False)

    (inside := alone.mountpoint / "files/shares").write_text("".join(shares))
    aspen("secrets seal")
    refused = unseal(inside)
    assert (refused.returncode, "move the file" in refused.stderr) == (REFUSED, True)
    assert "0 of 2" in aspen("secrets status", REFUSED)
    subprocess.check_call(["mv", inside, tmp_path])
    assert "open on this host" in unseal(tmp_path / "shares").stdout


@pytest.mark.parametrize("name", ["audited", "config/db", "data/db"])
def test_the_audit_trail_is_searched_by_the_name_of_a_secret(aspen: Aspen, name: str) -> None:
    aspen(f"secrets put secret/{name} value=1")
    aspen("secrets put secret/other value=1")
    aspen(f"secrets get secret/{name}")
    *checks, _, read = map(json.loads, aspen(f"audit tail --path secret/{name}").splitlines())
    # `put` warns of a new name that looks like a path of the API, so it first reads that name's metadata.
    assert [one["operation"] for one in checks] == (["read"] if name == "data/db" else [])
    assert (read["operation"], read["path"]) == ("read", aspen(f"audit hash secret/data/{name}").strip())


def test_the_audit_trail_is_searched_by_a_path_that_it_has_in_clear(aspen: Aspen) -> None:
    assert json.loads(aspen("audit tail --path sys/init"))["result"] == "ok"


def test_the_daemon_reveals_that_both_ends_of_a_trail_are_missing(alone: Mount, aspen: Aspen) -> None:
    whole = json.loads(aspen("audit verify --json"))
    assert (whole["whole"], whole["compared"]) == (True, True)
    cut = alone.base / "cut"
    (cut / "audit").mkdir(parents=True)
    (cut / "ctl.sock").symlink_to(alone.state / "ctl.sock")
    (cut / "audit/0000000000000002.jsonl").touch()
    found = Aspen(cut)("audit verify", REFUSED)
    assert "the files before it are missing" in found
    assert "the end is missing" in found


@pytest.mark.parametrize(
    ("line", "stdin", "code", "ending"),
    [
        ("secrets rm secret/typo", b"", REFUSED, "secret/typo: no such secret"),
        ("secrets rm secret/typo --all", b"", REFUSED, "secret/typo: no such secret"),
        ("secrets destroy secret/typo -v 1", b"", REFUSED, "secret/typo: no such secret"),
        ("secrets destroy secret/x", b"", USAGE, "--versions NUMBER"),
        ("secrets read secret/data/typo", b"", REFUSED, "there is nothing at secret/data/typo"),
        ("secrets get typo/x", b"", REFUSED, "must begin with its mount, as in secret/typo/x"),
        ("secrets allow 4714 kv/app/", b"", REFUSED, "write keys/ in place of kv/"),
        ("secrets get secrets/secret/absent", b"", REFUSED, "aspen: secret/absent: no such secret"),
        (
            "secrets get /mnt/aspen/secrets/secret/x",
            b"",
            REFUSED,
            "must begin with its mount, as in secret/x",
        ),
        ("secrets get transit/x", b"", REFUSED, "`aspen secrets read transit/x` reads any path"),
        ("secrets put secret/x =1", b"", USAGE, "must have the form NAME=VALUE"),
        ("secrets put secret/x a=1 a=2", b"", USAGE, "a is given twice"),
        ("secrets put secret/x a=-", b"\xff", REFUSED, "into the file below secrets/"),
        ("secrets put secret/x -", b"a=1", REFUSED, "a .env or YAML file with --from-file"),
        ("secrets put secret/x -", b"[]", REFUSED, "not a JSON object"),
        ("secrets policy put x -", b"\xff", REFUSED, "for example UTF-16 or WINDOWS-1252"),
        ("secrets policy rm typo", b"", REFUSED, "there is no policy typo"),
        ("secrets opener rm typo", b"", REFUSED, "`aspen secrets opener ls` lists the auto-unseal keys"),
        ("secrets allow @no-such-group secret/", b"", REFUSED, "give the group's numeric ID"),
        ("ca rotate", b"", REFUSED, "`aspen ticket create` creates it"),
        (
            "leader transfer",
            b"",
            REFUSED,
            "no other voter can become the leader now: `aspen member list` shows the voters",
        ),
        ("ticket revoke 00ff", b"", REFUSED, "`aspen ticket list` shows the tickets"),
        ("check --offline", b"", REFUSED, "or unmount first"),
    ],
)
def test_a_refusal_ends_with_its_cause_or_advice_that_fits(
    aspen: Aspen, line: str, stdin: bytes, code: int, ending: str
) -> None:
    assert aspen(line, code, stdin).endswith(f"{ending}\n")


@pytest.mark.parametrize(
    ("method", "params", "named"),
    [
        ("ticket.create", {"ttl_s": "1h"}, "ttl_s must"),
        ("ticket.create", {"ttl_s": 60, "listen": 7}, "listen must"),
        ("ticket.revoke", {}, "ticket must"),
        ("member.change", {"act": "crown", "member": "1"}, "act must"),
        ("member.find", {"addresses": 7}, "addresses must"),
        ("member.find", {"addresses": []}, "addresses, not 0"),
        ("leader.transfer", {"member": 1}, "member must"),
        ("secrets.request", {"operation": "peek", "path": "secret/x"}, "operation: 'peek'"),
    ],
)
def test_a_method_names_its_wrong_parameter(
    aspen: Aspen, method: str, params: dict[str, Any], named: str
) -> None:
    with (
        ControlClient(str(aspen.state / "ctl.sock")) as client,
        pytest.raises(errors.InvalidArgument, match=named),
    ):
        client.call(method, **params)


def test_a_rekey_whose_shares_do_not_arrive_loses_nothing(
    alone: Mount, aspen: Aspen, shares: list[str]
) -> None:
    former = "".join(shares)
    with Path("/dev/full").open("w") as full:
        command = [str(BIN / "aspen"), "--state-dir", str(alone.state), "secrets", "rekey"]
        ended = subprocess.run(command, input=former.encode(), stdout=full, stderr=subprocess.PIPE)
    assert b"keep the former key shares" in ended.stderr
    aspen("secrets delete sys/rekey/init")
    nonce = aspen("secrets write sys/rekey/init --field nonce").strip()
    for share in shares[:2]:
        aspen(f"secrets write sys/rekey/update nonce={nonce} key={share.split()[-1]}")
    aspen("secrets seal")
    assert "2 of the former key shares" in aspen("secrets rekey --undo", REFUSED, shares[0])
    aspen("secrets rekey --undo", stdin=former)
    assert aspen("secrets unseal", stdin=former) == "the secrets are open on this host\n"
    assert "init --again" in aspen("secrets init", REFUSED)
    assert "in use" in aspen("secrets init --again", REFUSED)


def test_check_opens_the_sealed_rows_and_status_shows_a_pass(alone: Mount, aspen: Aspen) -> None:
    assert json.loads(aspen("check --json"))["totals"]["sealed_rows"] >= 3
    assert "secrets:" not in aspen("status")
    deadline_s = time.monotonic() + 30
    while "secrets: a pass re-encrypts the rows" not in aspen("status"):  # a pass may end before the look
        assert time.monotonic() < deadline_s
        aspen("secrets write sys/rotate")
    aspen("secrets seal")
    assert b"sealed rows" not in alone.aspen("check")


@pytest.mark.parametrize("form", ["", "--json"])
def test_the_command_and_the_file_take_what_rekey_prints(alone, aspen, shares, form):
    printed = aspen(f"secrets rekey --shares 2 --threshold 2 {form}", stdin="".join(shares))
    shares[:] = [printed]
    aspen("secrets seal")
    assert "the secrets are open" in aspen("secrets unseal", stdin=printed)
    aspen("secrets seal")
    unseal_file = alone.mountpoint / "secrets/sys/unseal"
    with pytest.raises(OSError, match="Invalid argument"):
        unseal_file.write_text("these are not the shares\n")
    unseal_file.write_text(printed)
    aspen("secrets status")
