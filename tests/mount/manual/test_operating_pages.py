"""The sessions on one host in the README and in the pages on starting and operating a cluster."""

import errno
import os
import re

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT
from tests.support.mount.sessions import sessions, type_in, type_page
from tests.support.sizes import long_only

SMALL_LOG = True
BEFORE = {
    "concepts": ":",
    "migrating": "git init -b main app; git -C app -c user.name=a -c user.email=a@b commit --allow-empty -m1",
    "monitoring": ":",
    "troubleshooting": "echo 1 > /mnt/aspen/files/old.iso; aspen snapshot create last-year",
    "upgrades": ":",
}


def test_the_readme_and_then_the_tutorial_work_on_a_node_as_tools_up_makes_it() -> None:
    _for_the_demo, *readme = sessions("README.md")
    blocks = readme + sessions("docs/getting-started.md")
    with Cluster(1) as (node,):
        type_in(node.start("create"), [step for block in blocks for step in block])


@long_only
@pytest.mark.parametrize("page", BEFORE)
def test_the_sessions_print_what_the_page_says(page: str) -> None:
    type_page(f"docs/{page}.md", before=BEFORE[page])


@long_only
def test_backups_and_restores_print_what_the_page_says() -> None:
    steps = [("umask 022\n", "")]
    for session in sessions("docs/backups.md"):
        for command, output in session:
            # Without a terminal, lines of progress take the place of a bar that vanishes.
            shows_progress = output and command.startswith(("aspen backup", "aspen restore"))
            steps.append((command, f"…\n{output}" if shows_progress else output))
    with Cluster(1) as cluster:
        type_in(cluster.start()[1], steps)


def test_troubleshooting_quotes_errors_and_messages_exactly() -> None:
    _, errors, messages, *_ = (
        "\n".join(re.findall(r"^\| (.*?) \|", section, re.MULTILINE))
        for section in (ROOT / "docs/troubleshooting.md").read_text().split("\n## ")
    )
    texts = {name: text for text, name in re.findall(r"(\w[\w /-]+) \((E[A-Z]+)\)", errors)}
    assert texts
    assert texts == {name: os.strerror(getattr(errno, name)) for name in texts}
    source = "".join(path.read_text() for path in (ROOT / "aspenfs").rglob("*.py"))
    quoted = re.findall(r"`(.*?)`", messages)
    assert quoted
    assert not [message for message in quoted if message not in source]
