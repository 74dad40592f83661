"""Types the sessions of docs/file-history.md on one node."""

from tests.support.mount.sessions import type_page

SMALL_LOG = True
# What the page takes for granted.
SAMPLES = """
mkdir /mnt/aspen/files/app
echo PASSWORD=hunter1 > /mnt/aspen/files/app/.env
aspen snapshot create before-deploy
echo PASSWORD=hunter2 > /mnt/aspen/files/app/.env
aspen files keep 7d
"""


def test_the_sessions_print_what_the_page_shows():
    type_page("docs/file-history.md", before=SAMPLES)
