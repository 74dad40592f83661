"""The suites of `tools/bench wide` for keys."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from tests.support.mount.clients import make_export
from tools.benchmarks.wide_parts.lab import Lab, Row

_FOLDER_KEYS: Final = 50  # which one transaction writes
_SAVE_LARGE_VALUES: Final = "for _ in range({count}): client.put('state', os.urandom(500_000).hex())"


def put_keys(lab: Lab, count: int, pattern: str) -> None:
    """Writes keys whose names are `pattern` with {folder} and {number}."""
    for first in range(0, count, _FOLDER_KEYS):
        names = [pattern.format(folder=first, number=number) for number in range(first, first + _FOLDER_KEYS)]
        puts = [{"op": "put", "key": name.encode(), "value": b"v" * 60} for name in names]
        lab.node.call("kv.txn", then=puts)


def many_keys(lab: Lab, count: int) -> Iterator[Row]:
    put_keys(lab, count, "app/d{folder}/k{number}")
    yield Row("du", "du -s kv/app")
    yield Row("find", "find kv/app -type f")
    yield Row("kv ls", "aspen kv ls --json app/")
    yield Row("Client.ls", partial(lab.python, "client.ls('app/')"))
    yield lab.page("/keys/app/")
    yield Row("changes with diffs and undo", "aspen changes --diff --undo")
    yield lab.page("/changes")
    yield Row("kv delete --prefix", "aspen kv delete --prefix app/", is_needed=True)
    yield Row("ls of the emptied kv/", "ls -l kv")


def flat_keys(lab: Lab, count: int) -> Iterator[Row]:
    put_keys(lab, count, "flat/k{number}")
    yield Row("20 new keys", "for i in $(seq 20); do echo 1 > kv/flat/new$i; done")
    yield Row("20 times sed -i", "for i in $(seq 20); do sed -i s/v/w/ kv/flat/k$i; done")
    yield Row("mv of 20", "mkdir kv/done; mv $(seq -f kv/flat/k%g 20) kv/done")
    yield Row("rm of 20", "rm $(seq -f kv/flat/k%g 21 40)")
    yield Row("5 times a put and ls", "for i in $(seq 5); do echo 1 > kv/flat/more$i; ls kv/flat; done")


def key_folders(lab: Lab, count: int) -> Iterator[Row]:
    put_keys(lab, count, "app/d{folder}/k{number}")
    yield Row("tar", "tar cf $WORK/kv.tar kv/app")
    yield Row("chown -R", "chown -R 33:33 kv/app")
    yield Row("mv of the folder", "mv kv/app kv/new", is_needed=True)
    yield Row("rm -r", "rm -r kv/new", is_needed=True)
    yield Row("kv rollback of the folder", "aspen kv rollback new/")
    appends = f"for i in $(seq {count}); do printf '%099d\\n' $i >> kv/log; done"
    yield Row("appends to one key", appends, is_needed=True)
    yield Row("kv history of that key", "aspen kv history log")
    yield Row("changes of that key", "aspen changes kv/log --diff")


def key_releases(lab: Lab, count: int) -> Iterator[Row]:
    """A deployment has replaced a folder of keys so many times, by renames, while a client has read it."""
    top = lab.attach(make_export(lab.node))
    lab.sh("mkdir -p kv/old kv/live; echo 0 > kv/live/version; echo 0 > kv/old/version")

    def deploy() -> None:
        keys = lab.node.mountpoint / "kv"
        for number in range(count):
            (keys / "new").mkdir()
            (keys / "new/version").write_text(str(number))
            (keys / "live").rename(keys / f"old/{number}")
            (keys / "new").rename(keys / "live")
            (top / "kv/live/version").read_bytes()

    yield Row("deployments", deploy, is_needed=True)
    yield Row("du", "du -s kv/old")
    yield Row("du on the client", f"du -s {top}/kv/old")
    yield Row("changes", "aspen changes")
    yield Row("restart", lab.node.restart)
    yield Row("rm -r", "rm -r kv/old")


def large_key(lab: Lab, count: int) -> Iterator[Row]:
    """A program has saved its state of 1 MB so many times."""
    lab.python(_SAVE_LARGE_VALUES.format(count=count))
    yield Row("kv history", "aspen kv history state")
    yield Row("changes", "aspen changes")
    yield Row("changes with diffs", "aspen changes kv/state --diff")
    yield lab.page("/changes")
    yield lab.page("/keys/state")
    yield Row("kv rollback", "aspen kv rollback state")
