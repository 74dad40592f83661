"""Jobs in Python, Node and a shell that write their output by `>` or `>>`, and end when they are told to.

None of them checks the result of close(2), like most programs. So a job that exits with 0 shows whether the
mount has saved all that write(2) had accepted.
"""

import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from aspenfs.daemon.mount.unsaved_folder import folder_of
from tests.support.mount.clusters import Node
from tests.support.waiting import DEADLINE_S

OUTPUT: Final = "".join(f"{number}\n" for number in range(100))
# Each prints the first line, reports that on descriptor 3, waits for a line of input, and prints the rest.
PROGRAMS: Final = {
    "python": 'python3 -c \'import os; print(0, flush=True); os.write(3, b"\\n"); input(); '
    'print(*range(1, 100), sep="\\n")\'',
    "node": 'node -e \'console.log(0); require("fs").writeSync(3, "\\n"); process.stdin.once("data", () => '
    "{ for (let n = 1; n < 100; n++) console.log(n); process.stdin.destroy() })'",
    # It prints no line before it goes on. Node examines its standard output only at the first one.
    "late_node": 'node -e \'require("fs").writeSync(3, "\\n"); process.stdin.once("data", () => '
    "{ for (let n = 0; n < 100; n++) console.log(n); process.stdin.destroy() })'",
    "shell": "{ echo 0; echo >&3; read; seq 99; }",
    # It makes no other call on its output, in which it could wait before the write.
    "one_write": 'python3 -c \'import os; os.write(1, b"0\\n"); os.write(3, b"\\n"); input(); '
    'os.write(1, b"".join(b"%d\\n" % n for n in range(1, 100)))\'',
    # Only its first lines can wait in an outage, since it is slow to print the others.
    "slow_shell": "{ echo 0; echo >&3; read; for n in $(seq 99); do echo $n; sleep 0.03; done; }",
}


def cause_of(node: Node, name: str) -> str:
    """Returns the cause of a condition in a node's status, or ""."""
    return "".join(one["cause"] for one in node.call("status")["conditions"] if one["name"] == name)


def kept_on(node: Node) -> dict[str, str]:
    """Maps the target of each file that a node has kept, with the file's ending, to its content."""
    kept = dict[str, str]()
    for path in sorted(folder_of(node.state).glob("*/*")):
        name = unquote(path.name.partition("Z-")[2])
        with suppress(FileNotFoundError):  # it was a copy of waiting writes
            kept[name] = kept.get(name, "") + path.read_text()
    return kept


class Jobs:
    """Runs a job for each path below a node's mountpoint. `programs` maps the path to a key of PROGRAMS.

    A path that ends in `.log` is appended to.
    """

    def __init__(self, node: Node, programs: dict[str, str]) -> None:
        self.processes = {}
        for path, program in programs.items():
            redirection = ">>" if path.endswith(".log") else ">"
            script = f"{PROGRAMS[program]} 3>&1 {redirection} {node.mountpoint / path}"
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            self.processes[path] = subprocess.Popen(["bash", "-ec", script], cwd="/", bufsize=0, **pipes)
            node.left.append(self.processes[path])
        for path, process in self.processes.items():
            assert process.stdout.readline() == b"\n", path

    def go_on(self) -> None:
        for process in self.processes.values():
            process.stdin.write(b"\n")

    def ended(self) -> list[str]:
        return [path for path, process in self.processes.items() if process.poll() is not None]

    def faults(self, mountpoint: Path) -> dict[str, str]:
        """Waits for all jobs, and describes each that has failed or lacks output below `mountpoint`."""
        faults = {}
        for path, process in self.processes.items():
            errors = process.communicate(timeout=DEADLINE_S)[0]
            content = (mountpoint / path).read_text()
            if process.returncode or content != OUTPUT:
                faults[path] = (
                    f"status {process.returncode}, {content.count(chr(10))} lines, {errors[-200:]!r}"
                )
        return faults
