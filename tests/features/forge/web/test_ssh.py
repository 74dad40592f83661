"""Stock git and the relay, with a script in place of ssh and sshd. `tools/stress git-ssh` has real ones."""

import base64
import os
import re
import shutil
import sys
import tempfile
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.daemon.status.metrics import timing_series
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.ssh_keys import read_key
from aspenfs.features.access.service import rechecks
from aspenfs.features.forge.core import pkt_line
from aspenfs.features.forge.core.lfs import locks
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.service.ssh_socket import SshSettings
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.features.forge.web.ssh.commands import SshCommands
from aspenfs.monitoring.entrances import Entrances
from tests.support import history
from tests.support.forge.gits import commit, git, make, new_key, run
from tests.support.forge.packs import pack_of
from tests.support.forge.pijul import ADD, EDIT, ROOT
from tests.support.forge.teams import ADMIN, BOB, MAIN, in_team
from tests.support.secrets.cores import Secrets
from tests.support.waiting import DEADLINE_S, NEVER_S

SSH = """#!/bin/sh
for SSH_ORIGINAL_COMMAND; do :; done
export SSH_ORIGINAL_COMMAND SSH_USER_AUTH={home}/key SSH_CONNECTION='192.0.2.1 1 192.0.2.2 22'
exec {python} -I -m aspenfs.cli.git_shell {socket} {uid}
"""


class Host:
    """Ann has `key`. The test's own user is the trusted account."""

    def __init__(self, team, home):
        self.home, self.secrets, self.key, self.ids = home, Secrets(team.store), new_key(), {}
        people = PrincipalResolver(team.forge.clock.monotonic_ns, str, IdentityIndex(team.store))
        resources = SimpleNamespace(entrances=Entrances())
        self.service = ForgeService(team.forge, GitHost(home / "host"), people, self.secrets.core, resources)
        self.socket = self.service.host.ssh

    async def write(self, path, **data):
        return (await self.secrets("update", path, data)).data

    async def git(self, directory, *arguments, fails=False):
        command = partial(
            run, directory, "git", *arguments, GIT_SSH=f"{self.home}/ssh", GIT_SSH_VARIANT="ssh"
        )
        done = await trio.to_thread.run_sync(command)
        assert bool(done.returncode) == fails, done.stdout
        return done.stdout.decode(errors="replace")

    async def connect(self, command, key=None, verb="session", protocol=""):
        stream = await trio.open_unix_socket(self.socket.path)
        hello = "\0".join(["1", verb, (key or self.key).split()[1], "", protocol, command]).encode()
        await stream.send_all(len(hello).to_bytes(4) + hello)
        return stream

    async def ask(self, command="", key=None, verb="session", stdin=b""):
        return await rest(await self.connect(command, key, verb), stdin)


async def rest(stream, stdin=b""):
    """All frames up to the end, as text. The stream stays open for writing, as libgit2 leaves it."""
    async with stream:
        with trio.fail_after(30):
            if stdin:
                await stream.send_all(stdin)
            return b"".join([bytes(piece) async for piece in stream]).decode(errors="replace")


@asynccontextmanager
async def serving(team, home):
    host = Host(team, home)
    await host.secrets.init()
    await host.write("sys/policies/acl/git", policy='path "forge/*" { capabilities = ["read", "update"] }')
    for name in ("ann", "bob"):
        host.ids[name] = (await host.write("identity/entity", name=name, policies=["git"]))["id"]
    await host.secrets.core.opened().personal.add_key(host.ids["ann"], read_key(host.key, 1))
    with tempfile.TemporaryDirectory() as short:
        host.socket.path = Path(short, "ssh")
        (home / "key").write_text(f"publickey {host.key}\n")
        (home / "ssh").write_text(
            SSH.format(home=home, python=sys.executable, socket=host.socket.path, uid=os.geteuid())
        )
        (home / "ssh").chmod(0o755)
        host.socket.configure(SshSettings(4001, url="https://pages"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.socket.run, lambda: SshCommands(host.service).serve)
            await trio.testing.wait_all_tasks_blocked()
            host.socket.settings = host.socket.settings._replace(uid=os.geteuid())
            yield host
            nursery.cancel_scope.cancel()
        assert not host.socket.path.exists()


def creation(team, ref):
    line = f"{'0' * 40} {team.first} {ref}\0report-status push-options"
    return b"".join(pkt_line.line(one.encode()) + pkt_line.FLUSH for one in (line, "ci.skip")) + pack_of()


@in_team
async def test_a_merge_of_the_target_that_is_pushed_by_ssh_keeps_the_approval(team, tmp_path):
    async with serving(team, tmp_path) as host:
        work = tmp_path / "r"
        await host.git(tmp_path, "clone", "git@host:r.git")
        commit(work, "f", "ours")
        await host.git(work, "push", "origin", "main:refs/for/main")
        await team.tracker.review(1, BOB, "approve")
        await team.push(MAIN, await team.commit(team.first, files={b"other": b"theirs"}))
        await team.protect(approvals=1)
        await host.git(work, "pull", "--no-rebase", "--no-edit")
        await host.git(work, "push", "origin", "main:refs/for/main")
        await host.git(work, "push", "origin", "main")
    patch = team.tracker.item(1)
    assert (patch.state, patch.rebases) == ("merged", {2})


@in_team
async def test_git_clones_pushes_and_reads_the_reason_of_a_refusal(team, tmp_path):
    await team.protect(approvals=1)
    async with serving(team, tmp_path) as host:
        work = tmp_path / "r"
        await host.git(tmp_path, "clone", "git@host:r.git")
        tip = commit(work, "f", os.urandom(300_000).hex())
        printed = await host.git(
            work, "push", "-o", "title=Mine", "origin", "main", "main:b", "main:refs/for/main", fails=True
        )
        assert "[remote rejected] main -> main (" in printed
        assert "https://pages/forge/r/-/patches/1" in printed
        assert (team.ref(MAIN), team.ref("refs/heads/b")) == (team.first, tip)
        [entry] = await reflog.read(team.repository, [b"refs/heads/b"])
        assert (entry.user, entry.token) == ("ann", read_key(host.key, 1).fingerprint)

        await team.forge.rename("r", "team/s", ADMIN)
        printed = await host.git(
            tmp_path, "-c", "protocol.version=0", "clone", "-b", "b", "--depth=1", "ssh://git@host/r", "old"
        )
        assert "now called team/s" in printed
        assert (tmp_path / "old/f").read_text() == (work / "f").read_text()
        assert "top/f" in await host.git(work, "archive", "--remote=origin", "--prefix=top/", "b")
        await host.git(work, "push", "origin", ":b")
        assert not team.ref("refs/heads/b")


@in_team
async def test_a_first_push_with_sha256_ends_at_its_checksum_and_can_be_cloned(team, tmp_path):
    repository = await team.forge.create("new", ADMIN, writers=["ann"])
    work = make(tmp_path / "work", object_format="sha256")
    tip = git(work, "rev-parse", "HEAD")
    command = pkt_line.line(f"{'0' * 64} {tip} refs/heads/main\0report-status".encode())
    push = command + pkt_line.FLUSH + run(work, "git", "pack-objects", "-q", "--all", "--stdout").stdout
    async with serving(team, tmp_path) as host:
        assert "ok refs/heads/main" in await host.ask("git-receive-pack 'new.git'", stdin=push)
        await host.git(tmp_path, "clone", "git@host:new.git")
        await host.git(tmp_path / "new", "push", "origin", "main:a", "main:b")
        await host.git(tmp_path / "new", "push", "origin", ":a")
    assert list(repository.refs.below(b"refs/")) == [b"refs/heads/b", b"refs/heads/main"]


@in_team
async def test_sessions_are_observed_under_known_names_only(team, tmp_path):
    async with serving(team, tmp_path) as host:
        entrances, seen = host.service.resources.entrances, []
        entrances.observer = lambda one, _, has_failed, __: seen.append(
            (one.key[1], has_failed, one.requester)
        )
        await host.git(tmp_path, "ls-remote", "git@host:r.git")
        await host.ask(verb="lookup")
        await host.ask("gti-upload-pack r")
        await host.ask("git-upload-pack r", key=new_key())
    assert [(command, has_failed, who.name, who.address) for command, has_failed, who in seen] == [
        ("git-upload-pack", False, "ann", "192.0.2.1"),
        ("lookup", False, "", "sshd"),
        ("other", False, "ann", "sshd"),
        ("other", True, "", "sshd"),
    ]
    assert timing_series(entrances.timings)['ssh_errors_total{command="other"}'] == 1


@pytest.mark.needs("history")
@in_team
async def test_the_relay_of_this_and_the_previous_release_takes_the_arguments_in_a_hosts_sshd_config(
    team, tmp_path
):
    released = ["-c", (history.built(history.PREVIOUS) / "aspenfs/cli/git_shell.py").read_text()]
    async with serving(team, tmp_path) as host:
        variables = {"SSH_USER_AUTH": f"{tmp_path}/key", "SSH_ORIGINAL_COMMAND": "git-upload-pack 'r.git'"}
        start = partial(trio.run_process, capture_stdout=True, stdin=pkt_line.FLUSH)
        for program in (["-m", "aspenfs.cli.git_shell"], released):
            relay = [sys.executable, "-I", *program, str(host.socket.path), str(os.geteuid())]
            assert (await start([*relay, host.key.split()[1]])).stdout.decode() == f"restrict {host.key}\n"
            assert f"{team.first} refs/heads/main" in (await start(relay, env=variables)).stdout.decode()


@in_team
async def test_a_session_gets_only_what_its_key_allows_now(team, tmp_path, monkeypatch):
    monkeypatch.setattr("aspenfs.features.forge.web.ssh.transfers._LAST_FLUSH_S", 0)
    monkeypatch.setattr("aspenfs.features.forge.web.ssh.session.HELLO_S", NEVER_S)
    await team.forge.create("closed", ADMIN, readers=["bob"])
    await team.forge.rename("closed", "hidden", ADMIN)
    await team.forge.create("theirs", ADMIN)
    async with serving(team, tmp_path) as host:
        assert f"restrict {host.key}\n" in await host.ask(verb="lookup")
        assert "restrict" not in await host.ask(key=new_key(), verb="lookup")
        assert "no identity has this key" in await host.ask(key=new_key())
        for command, expected in {
            "": "Hello ann!",
            "sh -c id": "has no shell",
            "git-upload-pack 'r' --help": "has no shell",
            "git-upload-pack 'r": "has no shell",
            "git-upload-pack '../r'": "invalid repository name",
            "git upload-pack 'closed.git'": "no repository 'closed' that you may read",
            "git upload-pack 'missing.git'": "that one of your policies allows read",
            "git-receive-pack 'theirs'": "neither a writer nor a contributor",
        }.items():
            assert expected in (printed := await host.ask(command))
            assert "hidden" not in printed
        arguments = pkt_line.line(b"argument --add-file=ssh\n") + pkt_line.FLUSH
        assert "supports only" in await host.ask("git-upload-archive r", stdin=arguments)
        assert "ok refs/heads/a" in await host.ask("git-receive-pack r", stdin=creation(team, "refs/heads/a"))

        monkeypatch.setattr("aspenfs.features.forge.web.ssh.commands.PERSON_SESSIONS_MAX", 2)
        push, fetch = (
            await host.connect("git-receive-pack r"),
            await host.connect("git-upload-pack r", protocol="version=2"),
        )
        assert await push.receive_some()
        assert await fetch.receive_some()
        refusal = await host.ask("git-receive-pack r")
        assert "too many SSH sessions (limit 2 for each person, " in refusal
        await host.write("identity/entity/name/ann", disabled=True)
        assert "disabled" in await rest(fetch, pkt_line.line(b"command=ls-refs") + pkt_line.FLUSH)
        await host.write("identity/entity/name/ann", disabled=False)
        await host.secrets.core.opened().personal.remove_key(
            host.ids["ann"], read_key(host.key, 1).fingerprint
        )
        assert "no identity has this key" in await rest(push, creation(team, "refs/heads/late"))
        assert not team.ref("refs/heads/late")

        with pytest.raises(errors.InvalidArgument, match="neither root"):
            host.socket.configure(SshSettings(0))
        waiting = await trio.open_unix_socket(host.socket.path)
        assert "no identity has this key" in await host.ask()  # so the earlier connection is accepted too
        host.socket.configure(SshSettings(4001))
        assert await rest(waiting) == ""
        async with await trio.open_unix_socket(host.socket.path) as stream:
            with trio.fail_after(DEADLINE_S):
                assert await stream.receive_some() == b""  # it is closed before it is asked anything


@in_team
async def test_a_certificate_stands_for_the_one_entity_whose_id_it_names(team, tmp_path):
    async with serving(team, tmp_path) as host:
        ann, bob = host.ids.values()
        role = {"key_type": "ca", "allow_user_certificates": True, "allow_empty_principals": True}
        for mount in ("ssh", "other"):
            await host.write(f"sys/mounts/{mount}", type="ssh")
            await host.write(f"{mount}/config/ca", key_type="ed25519")
            hosts = {"allow_host_certificates": True, "allowed_domains": "*"}
            await host.write(
                f"{mount}/roles/r", **role, **hosts, allowed_users=f"{ann},{bob},ann,bob", ttl=60
            )

        async def signed(principals, mount="ssh", **more):
            made = await host.write(
                f"{mount}/sign/r", public_key=host.key, valid_principals=principals, **more
            )
            return made["signed_key"]

        async def check_refused(certificate, cause):
            assert cause in await host.ask(key=certificate)
            assert "restrict" not in await host.ask(key=certificate, verb="lookup")

        good = await signed(f"ann,{bob}")
        await check_refused(good, "does not accept certificates")
        host.socket.settings = host.socket.settings._replace(authority="ssh")
        assert "Hello bob!" in await host.ask(key=good)
        assert f'cert-authority,principals="{bob}" ssh-ed25519' in await host.ask(key=good, verb="lookup")
        for principals in ("bob", "", f"{ann},{bob}"):
            await check_refused(await signed(principals), "exactly one principal")
        await check_refused(await signed(bob, "other"), "not issued by the authority")
        changed = base64.b64decode(good.split()[1]).replace(bob.encode(), ann.encode())
        await check_refused(f"type {base64.b64encode(changed).decode()}", "not issued by the authority")
        await check_refused(await signed(bob, cert_type="host"), "a host certificate")
        await check_refused(await signed(bob, critical_options={"force-command": "true"}), "critical option")
        await host.write("identity/entity/name/bob", disabled=True)
        assert "disabled" in await host.ask(key=good)
        team.forge.clock.wall_ahead_ns += 61 * 10**9
        await check_refused(good, "expired")
        await host.write("ssh/roles/any", **role, allowed_users="*")
        await check_refused(good, "could impersonate anyone")


@in_team
async def test_git_lfs_transfers_objects_and_locks_files(team, tmp_path):
    content, work = os.urandom(2**20 + 5), tmp_path / "r"
    async with serving(team, tmp_path) as host:
        await host.git(tmp_path, "clone", "git@host:r.git")
        await host.git(work, "config", "lfs.concurrentTransfers", "1")
        await host.git(work, "lfs", "install", "--local")
        (work / "a.bin").write_bytes(content)
        commit(work, ".gitattributes", "*.bin filter=lfs -text\n")
        await host.git(work, "lfs", "push", "origin", "main")
        shutil.rmtree(work / ".git/lfs/objects")
        for text in ("never uploaded", "nor this"):
            git(work, "update-ref", "refs/remotes/origin/main", commit(work, "a.bin", text))
        assert "missing on remote" in await host.git(work, "lfs", "prune", "--verify-remote", fails=True)
        shutil.rmtree(work / ".git/lfs/objects")
        await host.git(work, "lfs", "fetch", "--all", "origin", "main", fails=True)
        assert [path.read_bytes() for path in work.glob(".git/lfs/objects/*/*/*")] == [content]
        await host.git(work, "lfs", "lock", "a.bin")
        theirs, _ = await locks.lock(team.repository, "b.bin", ADMIN, 1)
        oid, command = "0" * 64, "git-lfs-transfer r upload"
        requests = [
            message(f"put-object {oid}", "size=1", data=b"x"),
            message(f"get-object {oid}", "size=1"),
            message(f"unlock {theirs.id}"),
            message("lock", "path=a.bin"),
            message("list-lock"),
            message(f"unlock {locks.of_path(team.repository, 'a.bin').id}"),
            message("quit"),
        ]
        said = await host.ask(command, stdin=b"".join(requests))
        assert re.findall(r"status (\d+)", said) == ["400", "404", "403", "409", "200", "200", "200"]
        assert sorted(re.findall(r"owner \w+ (\w+)", said)) == ["ours", "theirs"]
        await team.forge.change("r", ADMIN, writers=[], contributors=[])
        assert "ann may not write" in await host.ask(command, stdin=requests[0] + requests[-1])
        assert "malformed git-lfs-transfer request" in await host.ask(command, stdin=b"junk")


def message(*lines, data=None):
    body = b"" if data is None else b"0001" + pkt_line.line(data)
    return b"".join(pkt_line.line(f"{line}\n".encode()) for line in lines) + body + pkt_line.FLUSH


@in_team
async def test_a_begun_fetch_outlasts_a_rename_and_ends_with_its_key(team, tmp_path):
    async with serving(team, tmp_path) as host, await host.connect("git-upload-pack r") as fetch:
        core = host.secrets.core
        assert await fetch.receive_some()
        await host.write("identity/entity", id=host.ids["ann"], name="anna")
        [session] = core.sessions
        assert (await session.check()).name == "anna"
        await core.opened().personal.remove_key(host.ids["ann"], read_key(host.key, 1).fingerprint)
        await rechecks.recheck(core)
        await rest(fetch)
        assert not core.sessions


PIJUL = "pijul protocol --version 3 --repository /p"


def applying(*samples):
    return b"".join(f"apply main {one.hash} {len(one.data)}\n".encode() + one.data for one in samples)


@in_team
async def test_pijul_pushes_and_fetches_in_one_session_until_a_refusal(team, tmp_path):
    await team.forge.create("p", ADMIN, kind="pijul", writers=["ann"])
    async with serving(team, tmp_path) as host:
        lines = f"state main\nchangelist main 1\npartial {ADD.hash}\narchive main\n".encode()
        said = await host.ask(PIJUL, stdin=b"pushsig main a b\n" + applying(ROOT, ADD) + lines)
        file = (len(ADD.data).to_bytes(8) + ADD.data).decode(errors="replace")
        answers = f"1 {ADD.state} ", f"1.{ADD.hash}.{ADD.state}\n\n", file, "clone the whole channel"
        assert all(answer in said for answer in answers), said
        assert "a line cannot be longer" in await host.ask(PIJUL, stdin=b"x" * 20_000)
        assert "record it in parts" in await host.ask(
            PIJUL, stdin=f"apply main {ADD.hash} {10**9}\n".encode()
        )
        assert "is a Pijul repository" in await host.ask("git-upload-pack p")
        assert "is a git repository" in await host.ask(PIJUL.replace("/p", "r"))
        await team.forge.change("p", ADMIN, writers=[])
        assert "neither a writer" in await host.ask(PIJUL, stdin=applying(EDIT))


@in_team
async def test_the_relay_exits_only_when_a_refused_pijul_has_sent_everything(team, tmp_path):
    def push():
        with Popen([tmp_path / "ssh", PIJUL], stdin=PIPE, stdout=PIPE, stderr=STDOUT) as relay:
            assert b"no repository" in relay.stdout.read()
            relay.stdin.write(bytes(1 << 20))
        return relay.returncode

    async with serving(team, tmp_path):
        assert await trio.to_thread.run_sync(push) == 1
