"""Makes each mistake of docs/undo.md on one node, and takes it back as the page shows."""

import pytest

from tests.support.forge.gits import PLAIN
from tests.support.mount.clusters import Cluster
from tests.support.mount.sessions import sessions, type_in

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


def test_each_mistake_is_taken_back():
    steps = [(SAMPLES, "…\n")]
    for session in sessions("docs/undo.md"):
        for command, output in session:
            if command.startswith(PRINTED_COMMANDS):
                # The reader pastes it from the list before, with their own revisions and commits.
                listing, _ = steps[-1]
                steps.append((f'eval "$({listing.strip()} | tail -n 1)"\n', output))
            else:
                steps.append((command, output))
    with Cluster(1) as cluster:
        node = cluster.start()[1]
        node.extra |= PLAIN
        type_in(node, steps)
        assert node.sh("ls forge/team/app/branches") == "logo\nmain\n"
