"""Real client mounts for tests, made the way a person does: `aspen export create`, then `aspen attach`."""

import json
from typing import Any, Final

from tests.support.mount.clusters import NAME, Cluster, Node
from tests.support.mount.mounting import BIN
from tests.support.waiting import DEADLINE_S, wait_for

EVERYTHING: Final = ("files", "kv", "secrets/secret")
_SHARES: dict[str, list[str]] = {}  # by the state directory of a cluster's first node


def open_secrets(cluster: Cluster) -> None:
    """Makes the secrets if there are none, and opens them on all living nodes. Clients need that."""
    node, key = cluster.living[0], str(cluster[1].state)
    if key not in _SHARES:
        made = node.aspen("secrets", "init", "--shares", "1", "--threshold", "1", "--json")
        _SHARES[key] = json.loads(made)["keys_base64"]
    for each in cluster.living:
        each.catch_up()
        if each.figure("secrets_sealed"):
            each.aspen("secrets", "unseal", stdin=_SHARES[key][0].encode())


def make_export(member: Node, name: str = "all", *arguments: str) -> str:
    """`aspen export create`, by default of everything and as root. Returns its first client's credentials."""
    return member.aspen("export", "create", name, *(arguments or EVERYTHING), "--quiet").decode().strip()


def add_client(member: Node, export: str, name: str, *members: Node) -> str:
    """`aspen client add`; the client tries `members` in their order, or any. Returns the credentials."""
    pinned = [word for one in members for word in ("--address", one.network.advertise(one.number))]
    return member.aspen("client", "add", export, name, *pinned, "--quiet").decode().strip()


class ClientHost(Node):
    """A host that mounts as a client. Its daemon has the methods of a `Node`: `restart`, `crash`, `kill`,
    `pause`, `stop` and `start`. Close it before its cluster.
    """

    def __repr__(self) -> str:
        return f"client {self.number}"

    @property
    def credentials_file(self) -> str:
        return str(self.base / "credentials")

    def attach(self, credentials: str, *more: str) -> ClientHost:
        options = ",".join(filter(None, [f"state_dir={self.state}", self.options]))
        command = [str(BIN / "aspen"), "attach", str(self.mountpoint), "--file", self.credentials_file]
        self.run(*command, "-o", options, *more, stdin=credentials.encode())
        self._started()
        return self

    def start(self, options: str | None = None, spec: str = NAME) -> ClientHost:
        """Mounts again with the credentials that `attach` has saved."""
        chosen = self.options if options is None else options
        super().start(",".join(filter(None, [f"client={self.credentials_file}", chosen])), spec)
        return self

    def client(self) -> dict[str, Any]:
        """What its status says of its connection."""
        return dict(self.call("status")["client"])

    def member(self) -> int | None:
        """The number of the node to which it is connected."""
        name = self.client()["member"]
        return None if name is None else int(name.removeprefix("n"))

    def wait_connected(self, *, but: Node | None = None) -> int:
        assert wait_for(lambda: self.member() not in (None, but and but.number), DEADLINE_S), self.call(
            "status"
        )
        return self.member() or self.wait_connected(but=but)
