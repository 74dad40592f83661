"""Members and clients side by side, in the place of a cluster's nodes: the tests of members run on them."""

import contextlib
import copy
import itertools
import os
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import NAME, Cluster, Node
from tests.support.mount.networks import usable_network
from tests.support.waiting import DEADLINE_S

MEMBERS_MAX: Final = 3
CLIENTS_MAX: Final = 3
SUBTREE: Final = "files/deep/er"
OWNER: Final = (
    4000  # the user of an export in a layout with `owned`; a client shows this user's files as root's
)
# The number of members, of which the second has `nowsync`; and the hosts, as `Fleet` takes them. Most tests
# change something on their first host and look on the second; those of paths look on the third.
LAYOUTS: Final = (
    "1 m1 c1 c1",
    "1 c1 m1 c1",
    "1 c1 c1 m1",
    "3 c1 c1 m1",
    "3 c1 m3 m2",
    "3 m2 c1 c2",
    "3 c2 m2 c2",
    "3 m1 c1 c3 strict",
    "3 m1 c1 c3 subtree",
)
_names: Final = itertools.count(1)


def exporting_cluster(nodes: int, *, mode: str = "wsync", options: str = "") -> Cluster:
    """A started cluster with places for clients. Its export `all` acts as root."""
    network = usable_network(MEMBERS_MAX + CLIENTS_MAX)
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Cluster(nodes, network=network, mode=mode, options=options))
        open_secrets(cluster.start())
        make_export(cluster[1])
        stack.pop_all()
    return cluster


def catch_up(host: Node) -> None:
    """Like `Node.catch_up`, but without starting a program."""
    os.listdir(host.mountpoint / "files")
    end = time.monotonic() + DEADLINE_S
    while host.figure("invalidations_pending"):
        assert time.monotonic() < end, host


def catch_up_nth(hosts: Sequence[Node], index: int) -> None:
    catch_up(hosts[index])


class FleetClient(ClientHost):
    """A client that is tied to the member `served_by`, and mounts `subtree` unless that is empty."""

    name: str
    served_by: Node
    subtree = ""

    def start(self, options: str | None = None, spec: str = NAME) -> FleetClient:
        super().start(options, f"{spec}:{self.subtree}" if self.subtree else spec)
        return self

    def aspen(self, *arguments: str, stdin: bytes = b"", check: bool = True) -> bytes:
        """`aspen kv` needs a member. This host has caught up with it when it returns."""
        if arguments[0] != "kv":
            return super().aspen(*arguments, stdin=stdin, check=check)
        printed = self.served_by.aspen(*arguments, stdin=stdin, check=check)
        self.catch_up()
        return printed


class Fleet:
    """Some hosts of an `exporting_cluster`. They are numbered from 1 and iterated like the nodes of a
    `Cluster`; its other methods concern the members. Close it before its cluster.

    `layout` has a word for each host: `m2` is the member 2, and `c2` a new client of it. The word `strict`
    gives the clients that consistency. With `subtree` they mount only SUBTREE, and the members' paths begin
    there too. With `owned` they act as OWNER, who gets files/ and kv/. With `trusted` they act as their
    users, also as root. A word with `=` is a mount option of the clients.
    """

    def __init__(self, cluster: Cluster, layout: str) -> None:
        self.members, self.hosts, self.clients = cluster, list[Node](), list[FleetClient]()
        self._words = layout.split()
        try:
            self._export = self._make_export()
            self.hosts = [
                self._host(word[0], cluster[int(word[1])]) for word in self._words if len(word) == 2
            ]
        except BaseException:
            self.close()
            raise

    def _make_export(self) -> str:
        member, name = self.members[1], f"e-{next(_names)}"
        if "subtree" in self._words:
            member.sh(f"mkdir -p {SUBTREE}/files {SUBTREE}/kv")
            make_export(member, name, SUBTREE)
            return name
        if "owned" in self._words:
            member.sh(f"chown {OWNER}:{OWNER} files kv")
            make_export(member, name, "files", "kv")
            return name
        if "trusted" in self._words:
            make_export(member, name, "files", "kv", "--trust", "root")
            return name
        return "all"

    def _host(self, kind: str, member: Node) -> Node:
        if kind == "m":
            if "subtree" in self._words:
                member = copy.copy(member)
                member.mountpoint /= SUBTREE
            return member
        words = ("consistency=strict" if word == "strict" else word for word in self._words)
        options = ",".join(word for word in words if "=" in word)
        client = FleetClient(MEMBERS_MAX + 1 + len(self.clients), self.members.network, options)
        client.served_by, client.subtree = member, f"/{SUBTREE}" if "subtree" in self._words else ""
        self.clients.append(client)
        client.name = f"c-{next(_names)}"
        credentials = add_client(member, self._export, client.name, member)
        return client.attach(credentials, *(("--subtree", client.subtree) if client.subtree else ()))

    def __enter__(self) -> Fleet:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __getitem__(self, number: int) -> Node:
        return self.hosts[number - 1]

    def __iter__(self) -> Iterator[Node]:
        return iter(self.hosts)

    def __len__(self) -> int:
        return len(self.hosts)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.members, name)

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            for client in self.clients:
                stack.callback(client.close)

    def extend(self) -> None:
        for host in (*self.members, *self.clients):
            host.extend()

    def rest(self) -> None:
        for host in (*self.members, *self.clients):
            host.rest()

    def revive(self) -> None:
        self.members.revive()
        for client in self.clients:
            client.resume()
            if not client.lives:
                client.start()
            client.wait_connected()

    def empty(self) -> None:
        """Removes all files and keys. No kernel shows one of their names afterwards."""
        top = SUBTREE if "subtree" in self._words else "."
        self.members[1].sh(f"cd {top}; find files kv -mindepth 1 -delete")
        for host in self:
            catch_up(host)
