"""An upgrade is refused while the new daemon could not decode a file that it reads by itself."""

from contextlib import closing

from aspenfs.host import installed
from tests.support.mount import releases
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import read_pid

SMALL_LOG = True


def test_the_old_daemon_goes_on_until_its_hooks_file_is_converted():
    with closing(releases.PREVIOUS()) as previous, Cluster(1) as cluster:
        node = cluster[1]
        hooks = node.base / "hooks.toml"
        hooks.write_text('webhook.allow = ["ci.example.com"]\r\n')
        previous.used_by(node)
        node.start(f"create,hooks={hooks}")
        assert b"ci.example.com" in node.aspen("config")
        hooks.write_text(hooks.read_text(), "utf-16")
        releases.upgrade(node)
        assert f"{hooks}: not UTF-8 text" in node.refused("restart")
        assert read_pid(node.state / "daemon.pid") == node.pid
        node.sh(f"iconv -f UTF-16 -t UTF-8 {hooks} > {hooks}.new; mv {hooks}.new {hooks}")
        node.restart()
        assert node.call("status")["release"] == installed.release()
        assert b"ci.example.com" in node.aspen("config")
