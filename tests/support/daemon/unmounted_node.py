"""The daemon's `Node` with all its parts, in the test's process and without a mount."""

from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path

from aspenfs.daemon.node import Node
from aspenfs.daemon.options.mount_options import parse_mount
from aspenfs.host.state_directory.paths import StateDirectory


@contextmanager
def opened(path: Path, name: str = "demo", options: str = "") -> Generator[Node]:
    """Closes the stores also if the constructor fails, which ends the process of a daemon."""
    node = Node.__new__(Node)
    try:
        Node.__init__(
            node, parse_mount(name, str(path / "mnt"), [options], environ={}, uid=0), StateDirectory(path)
        )
        yield node
    finally:
        with closing(node.chunk_store):
            node.store.close()
