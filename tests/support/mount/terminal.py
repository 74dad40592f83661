"""Runs `aspen` on a terminal, where some commands print more than they print into a pipe."""

import os
import subprocess

from tests.support.mount.clusters import COMMAND_S
from tests.support.mount.mounting import BIN


def on_terminal(node, *words):
    """Returns what `aspen` prints on a terminal."""
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as output:
        environment = os.environ | node.environment | {"TERM": "dumb"}
        with open(terminal, "wb") as device:
            command = [BIN / "aspen", *words]
            subprocess.run(
                command, stdout=device, stderr=device, env=environment, timeout=COMMAND_S, check=True
            )
            os.write(terminal, b"<end>")
            text = b""
            while not text.endswith(b"<end>"):
                text += output.read(4096)
        return text.decode().removesuffix("<end>")
