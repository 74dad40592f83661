"""The suites of `tools/bench wide` for client mounts. Memory and stalls are the member's."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from tests.support.mount.clients import add_client, make_export
from tools.benchmarks.wide_parts.files import make_tree
from tools.benchmarks.wide_parts.keys import put_keys
from tools.benchmarks.wide_parts.lab import Lab, Row
from tools.benchmarks.wide_parts.secrets import put_secrets

_DAY_S: Final = 86_400


def client_mount(lab: Lab, count: int) -> Iterator[Row]:
    """One client works with so many files and keys, and a tenth as many secrets."""
    make_tree(lab.work / "tree", count)
    put_keys(lab, count, "flat/k{number}")
    put_secrets(lab, count // 10)
    top = lab.attach(make_export(lab.node))
    yield Row("cp -r", f"cp -r $WORK/tree {top}/files/tree", is_needed=True)
    yield Row("du", f"du -s {top}/files/tree")
    yield Row("grep -r", f"grep -r value {top}/files/tree")
    yield Row("ls -l of the keys", f"ls -l {top}/kv/flat")
    yield Row("grep -r of the keys", f"grep -r v {top}/kv/flat")
    yield Row("grep -r of the secrets", f"grep -r password {top}/secrets/secret/app")
    yield Row("20 new keys", f"for i in $(seq 20); do echo 1 > {top}/kv/flat/new$i; done")
    yield Row("chmod -R on the member", "chmod -R go-r files/tree")
    yield Row("the member's restart", f"aspen restart; cat {top}/files/tree/d0/f0")
    yield Row("rm -r", f"rm -r {top}/files/tree")


def shares(lab: Lab, count: int) -> Iterator[Row]:
    """So many people have a share each, and the first of them is in all."""

    def add_shares() -> None:
        for number in range(count):
            lab.ask("POST", "identity/entity", name=f"u{number}")
            lab.node.call("share.add", path=f"files/s{number}", who=["u0", f"u{number}"], write=True)

    yield Row("share add", add_shares, is_needed=True)
    yield Row("share list", "aspen share")
    yield Row("access show", "aspen access show u0")
    yield Row("access who", "aspen access who exports/s1")
    yield Row("status", "aspen status")
    person = lab.ask("GET", "identity/entity/name/u0")["data"]["id"]
    yield lab.page(f"/people/{person}")._replace(name="page of that person")
    yield Row("share --without", "aspen share files/s1 --without u0")
    yield Row("share --end", "aspen share files/s2 --end")
    yield Row("identity revoke", "aspen identity revoke u0 --yes")


def many_clients(lab: Lab, count: int) -> Iterator[Row]:
    """An export has so many clients. `tools/bench clients --only fleet` measures their sessions."""
    make_export(lab.node, "all")

    def add_clients() -> None:
        for number in range(count):
            lab.node.call("client.add", name="all", client=f"c{number}", ttl_s=_DAY_S)

    yield Row("client add", add_clients, is_needed=True)
    yield Row("client list", "aspen client list")
    yield Row("export list", "aspen export list")
    yield Row("status", "aspen status")
    yield Row("attach of one more", partial(lab.attach, add_client(lab.node, "all", "last")))
    yield Row("client revoke", "aspen client revoke c0")
    yield Row("five idle seconds", "sleep 5")
