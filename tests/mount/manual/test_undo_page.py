"""Makes each mistake of docs/undo.md on one node, and takes it back as the page shows."""

import re

import pytest

from tests.support.forge.gits import PLAIN
from tests.support.mount.clusters import Cluster
from tests.support.mount.sessions import read_page, sessions, type_in

SMALL_LOG = True
pytestmark = pytest.mark.timeout(300)
# What the page takes for granted.
SAMPLES = """
aspen secrets init
aspen secrets put secret/app/db password=hunter2
aspen trash keep 7d
aspen forge create team/app
git clone /mnt/aspen/forge/team/app.git /root/app
cd /root/app
git commit --allow-empty -m First
git push origin HEAD:main HEAD:logo
echo 'timeout = 30' > settings
git add settings
git commit -m 'Wait longer'
git push origin HEAD:refs/for/main
aspen patch merge team/app 1
cd /mnt/aspen
mkdir kv/app files/site
echo port=80 > kv/app/conf
echo hello > files/site/index.html
aspen snapshot create before-deploy
"""
PRINTED_COMMANDS = ("aspen kv rollback --before", "aspen forge rollback")
NEW_MINUTE = "aspen files keep 7d\n"  # which records the present state at once
LISTED_TIME = '"$(aspen files history files/site | sed -n 2p | cut -c -19)"'


def test_each_mistake_is_taken_back():
    steps = [(SAMPLES, "…\n")]
    for session in sessions("docs/undo.md"):
        for command, output in session:
            if command.startswith(PRINTED_COMMANDS):
                # The reader pastes it from the list before, with their own revisions and commits.
                listing, _ = steps[-1]
                steps.append((f'eval "$({listing.strip()} | tail -n 1)"\n', output))
            elif command.startswith("aspen files rollback"):
                steps.append((NEW_MINUTE, "…\n"))  # or it might say that it waits
                steps.append((re.sub("'2027-.*'", LISTED_TIME, command), output))
                steps.append(("aspen trash empty --all\n", "…\n"))  # the trash has examples of its own
            else:
                if "# the mistake" in command and any("aspen files" in typed for typed, _ in session):
                    steps.append((NEW_MINUTE, "…\n"))
                steps.append((command, output))
    with Cluster(1) as cluster:
        node = cluster.start()[1]
        node.extra |= PLAIN
        type_in(node, steps)
        assert node.sh("ls forge/team/app/branches") == "logo\nmain\n"


@pytest.mark.parametrize("options", ["acl", ""])
def test_owners_and_modes_return_from_a_snapshot_and_later_edits_stay(options):
    [line] = re.findall(r"`(\(cd \.snapshots/NAME .*)`", read_page("docs/undo.md"))
    rights = "getfacl -R files/site"
    with Cluster(1, options=options) as cluster:
        node = cluster.start()[1]
        node.sh("mkdir -m 2750 files/site; echo old > files/site/page; chown 33:34 files/site/page")
        if options:
            node.sh("setfacl -m u:1000:r files/site/page")
        before = node.sh(rights)
        node.sh("aspen snapshot create NAME")
        node.sh("chmod -R 777 files/site; chown -R 5:5 files/site; echo new > files/site/page")
        assert node.sh(rights) != before
        node.sh(line)
        assert node.sh(rights) == before
        assert node.sh("cat files/site/page") == "new\n"
