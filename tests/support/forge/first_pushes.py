"""Sends the first push of a repository as git does from version 2.41.

Debian 12's git cannot read an advertisement that has no refs and begins with another format than its own.
"""

from aspenfs.features.forge.core.pkt_line import FLUSH, line
from tests.support.forge.gits import git, run


def push_without_asking(server, name, token, work, ref, *, is_damaged=False):
    """Creates `ref` at the HEAD of `work`, and returns the server's report."""
    tip = git(work, "rev-parse", "HEAD")
    pack = run(work, "git", "pack-objects", "-q", "--all", "--stdout").stdout
    command = line(f"{'0' * len(tip)} {tip} {ref}\0report-status".encode())
    body = command + FLUSH + (pack[:-1] if is_damaged else pack)
    headers = {"Content-Type": "application/x-git-receive-pack-request"}
    return server.ask(f"{name}.git/git-receive-pack", token, body, headers)[1]
