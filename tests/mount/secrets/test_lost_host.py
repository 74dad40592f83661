"""The manual's procedure for a stolen host, and failures during a replacement of the root key."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import product
from pathlib import Path

from tests.support.mount.mounting import Mount
from tests.support.sizes import long_only

SMALL_LOG = True


def ask(node, operation, path, **data):
    return node.call("secrets.request", operation=operation, path=path, data=data)["data"]


def is_open(node):
    return not ask(node, "read", "sys/seal-status")["sealed"]


def start(cluster, keys):
    """Starts members that unseal with these key files. Returns the only share."""
    for node, key in zip(cluster, keys, strict=True):
        node.options = f"unseal={key}" + (",consistency=stale" if node.number == 3 else "")
    first = cluster[1]
    first.init()
    (share,) = ask(first, "update", "sys/init", secret_shares=1)["keys"]
    for key in set(keys):
        first.aspen("secrets", "opener", "add", key.name, str(key))
    first.sh("printf 1 > secrets/secret/before")
    for number in (2, 3):
        cluster[number].join(cluster.ticket())
    cluster.wait_healthy()
    return share.encode()


@long_only
def test_a_stolen_host_is_shut_out_and_each_backup_needs_the_shares_of_its_time(own_cluster, tmp_path):
    (first, second, lost), file = own_cluster, tmp_path / "shares"
    former = start(own_cluster, [tmp_path / name for name in ("kept", "dropped", "lost")])
    first.aspen("backup", str(tmp_path / "older"))
    assert lost.sh("cat secrets/secret/before") == "1"
    first.insist("member", "remove", "n3", "--force")
    own_cluster.wait_for(lambda: not is_open(lost))
    assert "Required key not available" in lost.sh("cat secrets/secret/before 2>&1 || true")
    lost.kill()
    lost.start()
    own_cluster.wait_for(lambda: not is_open(lost))
    assert "was removed" in lost.refused("secrets", "unseal", stdin=former)

    command = "secrets", "replace-root", str(file), "--opener", f"kept={tmp_path}/kept"
    assert "ca rotate" in first.refused(*command)
    first.aspen("ca", "rotate")
    assert "ca rotate" not in first.refused(*command)
    done = json.loads(first.aspen(*command, "--json", stdin=former))
    assert (done["openers"], len(done["members"]), done["sealed_members"]) == (["kept"], 1, {})
    second.restart()  # it has no opener any more
    second.sh("printf 2 > secrets/secret/later")
    first.crash()
    own_cluster.wait_for(lambda: is_open(first))
    assert first.sh("cat secrets/secret/*") == "12"
    first.aspen("backup", str(tmp_path / "newer"))

    for backup, shares, names in (("older", former, "1"), ("newer", file.read_bytes(), "12")):
        with closing(Mount()) as spare:
            spare.aspen("restore", str(tmp_path / backup), "--name", "spare")
            spare.start(f"unseal={tmp_path}/lost", spec="spare")
            status = json.loads(spare.aspen("secrets", "read", "sys/seal-status", "--json"))
            assert status["sealed"] == (backup == "newer")
            spare.aspen("secrets", "unseal", stdin=shares)
            assert "".join(map(Path.read_text, sorted(spare.mountpoint.glob("secrets/secret/*")))) == names


@long_only
def test_a_kill_a_restart_and_a_failover_at_each_step_lose_no_secret(own_cluster, tmp_path):
    cluster, key = own_cluster, tmp_path / "key"
    shares, written = start(cluster, [key] * 3), 1
    for step, event in product(("shares", "switch", "pass"), ("kill", "restart", "failover")):
        cluster.extend()
        leader, file = cluster.wait_leader(), tmp_path / f"{step}-{event}"
        node, third = (other for other in cluster if other is not leader)
        command = "secrets", "replace-root", str(file), "--opener", f"key={key}"
        if step == "switch":
            third.pause()  # the request waits for its recipient
        with ThreadPoolExecutor() as pool:
            running = pool.submit(
                node.aspen, *command, stdin=b"" if step == "shares" else shares, check=False
            )
            cluster.wait_for(file.exists if step == "switch" else running.done)
            happening = pool.submit(
                {"kill": node.crash, "restart": node.restart, "failover": leader.kill}[event]
            )
            third.resume()
            happening.result()
        cluster.revive()
        cluster.wait_healthy()
        cluster.wait_for(lambda: all(map(is_open, cluster)))
        third.aspen(*command, stdin=shares)
        third.sh(f"printf 1 > secrets/secret/{file.name}")
        shares, written = file.read_bytes(), written + 1
        cluster.wait_shown("cat secrets/secret/* || true", "1" * written)
        assert ask(third, "read", "sys/key-status")["term"] == written
    cluster.extend()
    cluster.wait_for(lambda: b"re-encrypts the rows" not in node.aspen("status", check=False), 150)
    node.aspen("secrets", "seal")
    node.aspen("secrets", "unseal", stdin=shares)
    node.aspen("check")
    assert node.sh("cat secrets/secret/*") == "1" * written
