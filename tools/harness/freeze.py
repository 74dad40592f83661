"""Freezes a killed cluster of a release, with the digests that the release has computed of its state.

Three members of the release get entries of each kind that it has, and are killed. Each member then gets back
the state database that it had at its start, so that all of those entries are still to replay. The result is
tests/compat/cluster-RELEASE.tar.xz, with a manifest beside it.
"""

import argparse
import json
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.support import frozen_clusters, history
from tests.support.frozen_clusters import MEMBERS, version_of
from tests.support.mount.clusters import COMMAND_S, Cluster, Node
from tests.support.mount.mounting import BIN
from tests.support.mount.networks import HostNetwork
from tests.support.waiting import wait_for

_TEN_YEARS_MS: Final = 3650 * 86_400_000
_LEFT_OUT: Final = ("daemon.log", "keeper", "*.sock", "*.pid")  # a start makes them anew
_GIT_ENVIRONMENT: Final = """
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 GIT_AUTHOR_NAME=Test GIT_COMMITTER_NAME=Test
export GIT_AUTHOR_EMAIL=test@example.net GIT_COMMITTER_EMAIL=test@example.net
"""


def _put(key: str, value: bytes, lease: int = 0) -> dict[str, Any]:
    return {"op": "put", "key": key.encode(), "value": value, "lease": lease}


def _below(operation: str, folder: str) -> dict[str, Any]:
    return {"op": operation, "start": f"{folder}/".encode(), "end": f"{folder}0".encode()}


def _client(node: Node) -> ControlClient:
    return ControlClient(str(node.state / "ctl.sock"), timeout_s=COMMAND_S)


class Workload:
    """The steps that fill a cluster. They run on different members, since followers propose otherwise."""

    def __init__(self, cluster: Cluster) -> None:
        self.first, self.second, self.third = cluster
        self.shares: list[str] = []

    def steps(self) -> list[tuple[str, Callable[[], None]]]:
        """Returns the steps in their order, each with the first release that can take it."""
        return [
            ("0.2.0", self.start_journal),
            ("0.1.0", self.write_files),
            ("0.1.0", self.write_keys),
            ("0.1.0", self.run_transactions),
            ("0.4.0", self.compare_a_range),
            ("0.1.0", self.use_leases),
            ("0.2.0", self.write_secrets),
            ("0.2.0", self.use_forge),
            ("0.2.0", self.use_topics),
            ("0.11.0", self.use_a_queue),
            ("0.11.0", self.export_to_logins),
            ("0.11.0", self.choose_modes_of_new_keys),
            ("0.3.0", self.take_snapshots),
            ("0.10.0", self.take_a_moment),
            ("0.1.0", self.change_and_remove),
            ("0.11.0", self.rename_and_touch_folders),
            ("0.11.0", self.remove_as_a_colleague),
            ("0.3.0", self.delete_a_snapshot),
            ("0.10.0", self.forget_former_contents),
            ("0.5.0", self.spare_and_erase),
            ("0.3.0", self.compact),
        ]

    def start_journal(self) -> None:
        """While a hook exists, evaluation also writes the journal of changes."""
        self.first.aspen("topic", "create", "changes")
        self.first.aspen(
            "hook", "put", "changes", "--on", "kv.write", "--prefix", "kv/app/", "--topic", "changes"
        )

    def write_files(self) -> None:
        self.second.sh(
            """
            mkdir -p files/docs files/gone/deep files/home
            for n in 1 2 3 4 5 6; do echo "line $n" >> files/docs/log; done
            seq 20000 > files/docs/chunked
            seq 100 | tee files/gone/deep/file files/docs/short > files/docs/Grüße
            echo end | dd of=files/docs/sparse bs=1 seek=1M conv=fsync status=none
            ln files/docs/log files/hard-link
            ln -s docs/log files/link
            mkfifo files/fifo
            chown 1000:1000 files/docs/short
            chmod 640 files/docs/short
            setfattr -n user.note -v kept files/docs/log
            flock files/docs/log true
            """
        )
        self.third.sh("echo 'from another member' >> files/docs/log")

    def write_keys(self) -> None:
        """A large value whose mode changes shares its bytes with the former version, from level 5 on."""
        self.third.sh(
            """
            mkdir -p kv/app/db kv/gone/deep kv/private
            for port in 5432 5433 5434; do echo $port > kv/app/db/port; done
            seq 1000 > kv/app/large
            chmod 640 kv/app/large
            touch kv/app/large
            chmod 750 kv/private
            echo one > kv/gone/deep/key
            echo two >> kv/gone/deep/key
            echo brief > kv/app/brief
            rm kv/app/brief
            echo saved > kv/app/draft
            mv kv/app/draft kv/app/settings
            """
        )

    def run_transactions(self) -> None:
        port = b"app/db/port"
        compares = [
            {"target": "exists", "key": port},
            {"target": "absent", "key": b"app/none"},
            {"target": "empty", "start": b"none/", "end": b"none0"},
            {"target": "value", "operator": "!=", "key": port, "operand": b"80"},
            {"target": "create", "operator": ">", "key": port, "operand": 0},
            {"target": "mod", "operator": "<", "key": port, "operand": 1 << 40},
        ]
        failing = [{"target": "version", "operator": "=", "key": port, "operand": 1000}]
        with _client(self.second) as client:
            client.write(
                "kv.txn", compares=compares, then=[_put("app/then", b"1"), {"op": "get", "key": port}]
            )
            client.write(
                "kv.txn", compares=failing, **{"else": [_put("app/else", b"2"), _below("range", "app")]}
            )
            client.write("kv.txn", then=[{"op": "append", "key": b"app/then", "value": b"23"}])
            # From level 5 on, the history lists the changes of so large a deletion in several rows.
            for batch in range(9):
                client.write("kv.txn", then=[_put(f"many/{batch}-{number}", b"x") for number in range(120)])
            client.write("kv.txn", then=[_below("delete_range", "many")])
            # Below level 5, evaluation refuses a result that is too large to keep for a retry.
            client.write("kv.txn", then=[_put("app/huge", bytes(70_000))])
            with suppress(errors.TxnTooLarge):
                client.write("kv.txn", then=[_put("app/read", b"1"), {"op": "get", "key": b"app/huge"}])

    def compare_a_range(self) -> None:
        each = {"target": "version", "operator": ">", "start": b"app/", "end": b"app0", "operand": 0}
        self.third.call("kv.txn", compares=[each], then=[_put("app/each", b"1")])

    def use_leases(self) -> None:
        kept, revoked, expiring = 1, 2, 3
        with _client(self.third) as client:
            for lease, ttl_ms in ((kept, _TEN_YEARS_MS), (revoked, _TEN_YEARS_MS), (expiring, 5000)):
                client.call("lease.grant", lease=lease, ttl_ms=ttl_ms)
                client.write("kv.txn", then=[_put(f"services/{lease}", b"10.0.0.1:80", lease)])
            client.call("lease.keepalive", lease=kept)
            client.call("lease.revoke", lease=revoked)
        assert wait_for(lambda: self.third.sh("ls kv/services").split() == [str(kept)], COMMAND_S)

    def write_secrets(self) -> None:
        made = json.loads(self.first.aspen("secrets", "init", "--json"))
        self.shares = next(value for value in made.values() if isinstance(value, list))
        self.first.aspen("secrets", "unseal", "--cluster", stdin="\n".join(self.shares[:3]).encode())
        for password in ("first", "second"):
            self.first.aspen("secrets", "put", "secret/app/db", "user=app", f"password={password}")

    def use_forge(self) -> None:
        self.second.aspen("forge", "create", "team/app")
        with tempfile.TemporaryDirectory() as tree:
            self.second.sh(
                f"""{_GIT_ENVIRONMENT}
                remote=$PWD/forge/team/app.git
                git init -q -b main {tree} && cd {tree}
                for target in refs/heads/main refs/for/main; do
                    echo $target >> README && git add README && git commit -qm "Change for $target"
                    git push -q $remote HEAD:$target
                done
                """
            )
        self.third.aspen("issue", "create", "team/app", "Login fails", "-m", "Since today.", "--label", "bug")
        self.first.aspen("issue", "comment", "team/app", "2", "-m", "Here too.")

    def use_topics(self) -> None:
        self.first.aspen("topic", "create", "jobs")
        self.first.aspen("topic", "group", "create", "jobs", "pool")
        self.second.aspen("topic", "publish", "jobs", stdin=b"one\ntwo\nthree\n")
        self.third.aspen("topic", "consume", "jobs", "-g", "pool", "-n", "2", "--exec", "true")

    def use_a_queue(self) -> None:
        """One job is done, one has failed and waits, and one is delayed."""
        self.first.aspen("topic", "create", "invoices", "--queue")
        self.first.aspen("topic", "group", "create", "invoices", "billing")
        self.second.aspen("topic", "publish", "invoices", "--producer", "shop", "good", "bad")
        self.third.aspen("topic", "publish", "invoices", "--delay", "7d", "later")
        worker = "topic", "consume", "invoices", "-g", "billing", "-n", "2", "--exec", "grep -q good"
        self.third.aspen(*worker, check=False)
        assert b"exit code 1" in self.first.aspen("topic", "jobs", "invoices", "billing")

    def export_to_logins(self) -> None:
        self.first.aspen("export", "create", "docs", "files/docs", "--trust", "login")

    def choose_modes_of_new_keys(self) -> None:
        """The umask decides the mode of the new key, and leaves that of the existing one."""
        self.second.sh(f"umask 077; for key in app/new app/then; do {BIN}/aspen kv put $key 4; done")
        assert self.second.sh("stat -c %a kv/app/new kv/app/then").split() == ["600", "644"]

    def take_snapshots(self) -> None:
        """After a snapshot, evaluation keeps each row at its first change."""
        self.first.aspen("snapshot", "create", "first")
        self.second.sh("echo between | tee -a files/docs/short > kv/app/settings")
        self.third.aspen("snapshot", "create", "second")

    def take_a_moment(self) -> None:
        """Setting the history of files takes a moment at once, where its schedule would wait for a minute."""
        self.second.sh("echo 'before the moment' >> files/docs/log")
        assert self.first.call("files.keep", keep_s=6 * 86_400)["newest"]

    def change_and_remove(self) -> None:
        self.first.sh(
            """
            echo changed | dd of=files/docs/chunked bs=8 seek=100 conv=notrunc status=none
            truncate -s 10 files/docs/short
            mv files/docs/Grüße files/home/
            rm -r files/gone kv/gone
            echo 6432 > kv/app/db/port
            mv kv/app/db kv/app/database
            echo 'a password' > kv/private/pasted
            echo gone > kv/private/pasted
            """
        )

    def rename_and_touch_folders(self) -> None:
        """The rename of a folder with more than 58 keys is a transaction of its own kind."""
        self.third.call("kv.txn", then=[_put(f"staging/{number}", b"x") for number in range(80)])
        self.third.sh("mv -T kv/staging kv/released")
        self.second.sh("touch kv/app; touch -d @1700000000 kv/released")
        self.first.sh("touch -d @1700000000 secrets/secret/app")

    def remove_as_a_colleague(self) -> None:
        """The file's row then names its remover."""
        self.second.sh(
            """
            install -d -m 777 files/team
            install -o 1000 -m 666 files/docs/log files/team/notes
            setpriv --reuid 1001 --regid 1001 --clear-groups rm files/team/notes
            """
        )

    def delete_a_snapshot(self) -> None:
        self.second.aspen("snapshot", "delete", "second")

    def forget_former_contents(self) -> None:
        self.first.aspen("kv", "forget", "private/pasted")
        self.first.aspen("files", "forget", str(self.first.mountpoint / "files/docs/chunked"))

    def spare_and_erase(self) -> None:
        """Erasing first compacts the whole history, and spares the last values of all other keys."""
        self.first.aspen("kv", "history", "app/settings", "--erase")

    def compact(self) -> None:
        self.second.sh("for port in 7432 7433; do echo $port > kv/app/database/port; done")
        self.first.aspen("kv", "compact")


def _copy_database(node: Node, target: Path) -> None:
    """Copies a member's state database while its daemon stands still, so the copy is as a kill leaves it."""
    node.pause()
    shutil.copy(node.state / "state" / "data.mdb", target)
    node.resume()


def _checkpoint(node: Node) -> dict[str, Any]:
    """Returns a new entry's index, and the digest that all members have computed of their states at it."""
    answer = json.loads(node.insist("check", "--cluster", "--json"))
    assert [member["digest"] for member in answer["members"]] == [answer["digest"]] * MEMBERS, answer
    return {"index": answer["index"], "digest": answer["digest"]}


def _fill(cluster: Cluster, release: str) -> dict[str, Any]:
    """Takes the steps that the release can take, and returns the manifest.

    A checkpoint follows each step, since a later one may delete the rows in which evaluation has differed.
    """
    workload = Workload(cluster)
    checkpoints = {}
    for since, step in workload.steps():
        if version_of(release) >= version_of(since):
            print(f"{release}: {step.__name__}", flush=True)
            cluster.extend()
            step()
            checkpoints[step.__name__] = _checkpoint(workload.first)
    manifest = {
        "checkpoints": checkpoints,
        "contents": workload.first.sh(frozen_clusters.CONTENTS).splitlines(),
    }
    if workload.shares:
        manifest["shares"] = workload.shares
        manifest["further_contents"] = workload.first.sh(frozen_clusters.FURTHER_CONTENTS).splitlines()
    return manifest


def _pack(directory: Path, archive: Path) -> None:
    members = sorted(path.name for path in directory.iterdir())
    left_out = [f"--exclude={pattern}" for pattern in _LEFT_OUT]
    tar = ["tar", "--sparse", "--numeric-owner", "--sort=name", *left_out, "-cJf", archive, *members]
    subprocess.run(tar, cwd=directory, check=True)


def freeze(release: str) -> None:
    # On these hosts the members have the same addresses in each run, so tests can start them again.
    with Cluster(MEMBERS, network=HostNetwork(MEMBERS)) as cluster, tempfile.TemporaryDirectory() as packed:
        for node in cluster:
            node.environment["PYTHONPATH"] = str(history.built(release))
        cluster.start()
        for node in cluster:
            _copy_database(node, node.base / "early.mdb")
        manifest = _fill(cluster, release)
        for node in cluster:
            node.pause()  # so that no member outlives another, and reacts to its loss
        for node in cluster:
            node.kill()
            (node.base / "early.mdb").replace(node.state / "state" / "data.mdb")
            # Logs and reserves are mostly zeros, which become holes in the copy.
            subprocess.run(
                ["cp", "-a", "--sparse=always", node.state, f"{packed}/n{node.number}"], check=True
            )
        _pack(Path(packed), frozen_clusters.archive_path(release))
    frozen_clusters.manifest_path(release).write_text(
        json.dumps(manifest, indent=1, ensure_ascii=False) + "\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser("tools/freeze", description=__doc__)
    parser.add_argument("release", choices=history.COMMITS, help="as tests/support/history.py names it")
    release = parser.parse_args().release
    if frozen_clusters.manifest_path(release).exists():
        parser.error(f"release {release} is frozen already, and its files stay as they are")
    freeze(release)


if __name__ == "__main__":
    main()
