"""Types the shell sessions of the manual on the hosts of a cluster."""

import re

from tests.support.mount.clusters import Node

ANOTHER = "aspen init second /mnt/aspen"


def type_in(node: Node, steps: list[tuple[str, str]]) -> None:
    """Types a session on a host, whose /root, /etc and mountpoint are in a directory of its own."""
    paths = {"/mnt/aspen": str(node.mountpoint), "/root/": f"{node.base}/", "/etc/": f"{node.base}/"}
    marker = "--- done ---\n"

    def local(text: str) -> str:
        for path, own in paths.items():
            text = re.sub(rf"(?<!\w){path}", own, text)
        return text

    more = " ".join(node.addresses)
    script = "".join(
        f"{local(command.replace(ANOTHER, f'{ANOTHER} {more}'))}printf %s '{marker}'\n"
        for command, _ in steps
    )
    done = node.run("bash", "-euo", "pipefail", "-c", f"exec 2>&1\n{script}", check=False)
    outputs = done.stdout.decode().split(marker)
    for (command, expected), output in zip(steps, outputs, strict=False):
        pattern = re.escape(local(expected)).replace("…", ".*")
        assert re.fullmatch(pattern, output), f"{command}\n{output}"
    assert done.returncode == 0, done.stdout.decode()
