"""The file of an audit device verifies as a real node has written it."""

import json
from pathlib import Path

import pytest

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.mount
SMALL_LOG = True


def test_the_file_verifies_across_a_restart_until_a_record_is_removed():
    with Cluster(1) as cluster:
        node = cluster[1]
        open_secrets(cluster.start())
        file = Path(f"/tmp/{node.base.name}-audit.log")
        device = json.dumps({"type": "file", "options": {"file_path": str(file)}}).encode()

        def work(name):
            node.sh(
                f"echo x > secrets/secret/{name}; aspen snapshot create {name}; tac secrets/secret/{name}"
            )
            assert wait_for(lambda: file.exists() and f'"name":"{name}"' in file.read_text(), DEADLINE_S)

        try:
            node.aspen("secrets", "write", "sys/audit/collector", "-", stdin=device)
            work("first")
            node.sh("cat secrets/secret/first; aspen restart")
            work("second")
            assert wait_for(lambda: file.read_text().count('"command":"tac"') == 2, DEADLINE_S)
            assert b"none is missing" in node.aspen("audit", "verify", str(file))
            assert "trail secrets: record" in node.sh(
                f"""grep -v '"command":"cat"' {file} | aspen audit verify /dev/stdin || true"""
            )
        finally:
            node.stop()
            file.unlink(missing_ok=True)
