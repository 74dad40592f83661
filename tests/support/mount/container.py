"""A stand-in for a container whose volumes lie inside a mount."""

import subprocess

from tests.support.mount.clusters import Node
from tests.support.mount.networks import without_mounts

MOUNTED = "inside Linux"


class Container:
    """A process with a mount namespace of its own, in which a tmpfs and a bind mount are inside the mount:
    on the directory files/NAME/volume and on the file files/NAME/setting."""

    def __init__(self, node: Node, name: str) -> None:
        node.sh(f"mkdir -p files/{name}/volume; touch files/{name}/setting")
        script = f"""
            {without_mounts(but=node.mountpoint)}
            here={node.mountpoint}/files/{name}
            mount -t tmpfs none $here/volume && touch $here/volume/inside
            mount --bind /proc/version $here/setting
            while read; do
                echo $(ls $here/volume 2>&1; head -c 5 $here/setting 2>&1)
            done
        """
        command = [*node.network.place(node.number), "unshare", "--mount", "bash", "-c", script]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.look() == MOUNTED  # before the test cuts the node off

    def look(self) -> str:
        """What is in the volume, and how the setting begins."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        return self._process.stdout.readline().strip()

    def close(self) -> None:
        self._process.communicate()
