"""Types the shell sessions of the manual on the hosts of a cluster.

In a `console` block, `$ ` begins a command and `> ` continues it. The other lines are what it prints, on
stdout or stderr. A command must succeed, unless it has the comment `# fails`; then it must fail.

The output must be as the page shows it, except for what differs from run to run:

- A value of a kind in `VARYING`, such as a time or a size, stands for any value of that kind.
- A line like `<!-- varies: web1, 42 -->` before a block names further words of its output, such as a host
  or a revision. Each stands for any text within a line.
- `…` stands for any text within a line, and a line of only `…` for any number of lines.
"""

import re

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import ROOT

ANOTHER = "aspen init second /mnt/aspen"
SESSION_S = 240.0
# The expression for each kind of value that differs from run to run. The first that fits applies.
VARYING = {
    "date": r"\b\d{4}-\d\d-\d\d(?:T[\d:]+(?:\.\d+)?)?",
    "time": r"\b\d\d:\d\d(?::\d\d(?:\.\d+)?)?\b",
    "duration": r"\b\d+(?:\.\d+)? (?:µs|ms|s|min)\b",
    "size": r"\b\d[\d,]*(?:\.\d+)? (?:[KMGT]i|[kMGT])?B\b",
    "address": r"\b\d+\.\d+\.\d+\.\d+\b",
    "release": r"\b\d+\.\d+\.\d+(?:\.dev\d+)?\b",
    "id": r"\b[0-9a-f]{7,}(?:-[0-9a-f]{4,})*\b",
    "column_gap": r"(?<=\S)  +",
}
VARYING_VALUE = re.compile("|".join(f"(?P<{kind}>{expression})" for kind, expression in VARYING.items()))
COMMAND_LINE = re.compile(r"[\w,]*[$#] |>")


def read_page(page: str) -> str:
    """Returns the text of a page like README.md, with `…` for the words that its `varies` comments name."""

    def blank_out(found: re.Match[str]) -> str:
        words = "|".join(map(re.escape, found["words"].split(", ")))
        # The 1 in 1.5, 10:1 or 2027-1 is a part of another value.
        whole_word = re.compile(rf"(?<!\w)(?<!\d[.:-](?=\d))(?:{words})(?!\w|(?<=\d)[.:-]\d)")
        lines = found["block"].splitlines(keepends=True)
        # Two of them, since a single one alone on its line would stand for any number of lines.
        return "".join(line if COMMAND_LINE.match(line) else whole_word.sub("……", line) for line in lines)

    commented_block = r"<!-- varies: (?P<words>.*) -->\n+(?P<block>```(?s:.*?)```)"
    return re.sub(commented_block, blank_out, (ROOT / page).read_text())


def sessions(page: str) -> list[list[tuple[str, str]]]:
    """Returns (command, expected output) of each block that begins with `$ `; `page` is like README.md."""
    found = []
    for block in re.findall(r"```console\n(\$ .*?)```", read_page(page), re.DOTALL):
        steps = re.findall(r"^\$ (.*\n(?:>(?: .*)?\n)*)((?:(?!\$ ).*\n)*)", block, re.MULTILINE)
        found.append([(re.sub(r"\n> ?", "\n", command), output) for command, output in steps])
    assert found, f"{page} has no session"
    return found


def type_page(*pages: str, before: str = ":", options: str = "") -> None:
    """Types all sessions of the pages into one shell, on a new cluster of one node with these mount options.

    `before` is a script that makes what the pages take for granted. The shell starts in /root/.
    """
    steps = [step for page in pages for session in sessions(page) for step in session]
    with Cluster(1, options=options) as cluster:
        type_in(cluster.start()[1], [(f"cd /root/\n{before}\n", "…\n"), *steps])


def pattern(expected: str) -> str:
    """Returns the regular expression for an output as a page shows it."""
    lines = expected.splitlines(keepends=True)
    return "".join("(?s:.*)" if line == "…\n" else _line_pattern(line) for line in lines)


def _line_pattern(line: str) -> str:
    # The indentation of a right-aligned number varies with its digits.
    line = re.sub("^ +……", "……", line)
    expression = ""
    position = 0
    for value in VARYING_VALUE.finditer(line):
        expression += re.escape(line[position : value.start()])
        expression += " +" if value.lastgroup == "column_gap" else VARYING[value.lastgroup]
        position = value.end()
    expression += re.escape(line[position:])
    return re.sub("…+", ".*", expression)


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
