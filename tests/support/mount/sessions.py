"""Types the shell sessions of the manual on the hosts of a cluster.

In a `console` block, `$ ` begins a command and `> ` continues it. The other lines are what it prints, on
stdout or stderr. There `…` stands for any text within a line, and a line of only `…` for any number of lines.
A command must succeed, unless it has the comment `# fails`; then it must fail.
"""

import re

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import ROOT

ANOTHER = "aspen init second /mnt/aspen"
SESSION_S = 240.0


def sessions(page: str) -> list[list[tuple[str, str]]]:
    """Returns (command, expected output) of each block that begins with `$ `; `page` is like README.md."""
    found = []
    for block in re.findall(r"```console\n(\$ .*?)```", (ROOT / page).read_text(), re.DOTALL):
        steps = re.findall(r"^\$ (.*\n(?:>(?: .*)?\n)*)((?:(?!\$ ).*\n)*)", block, re.MULTILINE)
        found.append([(re.sub(r"\n> ?", "\n", command), output) for command, output in steps])
    assert found, f"{page} has no session"
    return found


def type_page(page: str, *, before: str = ":", options: str = "") -> None:
    """Types all sessions of a page into one shell, on a new cluster of one node with these mount options.

    `before` is a script that makes what the page takes for granted. The shell starts in /root/.
    """
    steps = [step for session in sessions(page) for step in session]
    with Cluster(1, options=options) as cluster:
        type_in(cluster.start()[1], [(f"cd /root/\n{before}\n", "…\n"), *steps])


def pattern(expected: str) -> str:
    """Returns the regular expression for an output as a page shows it."""
    lines = expected.splitlines(keepends=True)
    return "".join("(?s:.*)" if line == "…\n" else re.escape(line).replace("…", ".*") for line in lines)


def type_in(node: Node, steps: list[tuple[str, str]]) -> None:
    """Types a session on a host, whose /root, /etc and mountpoint are in a directory of its own."""
    paths = {"/mnt/aspen": str(node.mountpoint), "/root/": f"{node.base}/", "/etc/": f"{node.base}/"}
    marker = "--- done ---\n"

    def local(text: str) -> str:
        for path, own in paths.items():
            text = re.sub(rf"(?<!\w){path}", own, text)
        return text

    script = "exec 2>&1\n"
    for command, _ in steps:
        line = local(command.replace(ANOTHER, " ".join([ANOTHER, *node.addresses])))
        script += f"if {line}then exit 1; fi\n" if "# fails" in command else line
        script += f"printf %s '{marker}'\n"
    done = node.run("bash", "-euo", "pipefail", "-c", script, check=False, timeout_s=SESSION_S)
    outputs = done.stdout.decode().split(marker)
    wrong = [
        f"$ {command}{output}"
        for (command, expected), output in zip(steps, outputs, strict=False)
        if not re.fullmatch(pattern(local(expected)), output)
    ]
    if len(outputs) <= len(steps):
        wrong.append(f"the shell exited with {done.returncode} at $ {steps[len(outputs) - 1][0]}")
    assert not wrong, "\n".join(wrong)
