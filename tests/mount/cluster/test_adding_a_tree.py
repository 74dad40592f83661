"""docs/dev/adding-a-tree.md, step by step: its module and its line, in a copy of the source, on
three mounts.
"""

import compileall
import json
import random
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.mount.clusters import Cluster, Node
from tests.mount.mounting import ROOT

pytestmark = pytest.mark.mount
PAGE = ROOT / "docs/dev/adding-a-tree.md"
PIN_S = 12  # instead of two minutes: after that only a count keeps a chunk


def replace(path: Path, pattern: str, text: str) -> None:
    changed, count = re.subn(pattern, text, path.read_text(), count=1, flags=re.MULTILINE)
    assert count == 1, (path, pattern)
    path.write_text(changed)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    source = tmp_path / "source"
    shutil.copytree(ROOT / "aspenfs", source / "aspenfs", ignore=shutil.ignore_patterns("__pycache__"))
    module, line = re.findall(r"```python\n(.*?)```", PAGE.read_text(), flags=re.DOTALL)
    (source / "aspenfs/features/notes.py").write_text(module)
    replace(
        source / "aspenfs/features/__init__.py",
        r'(    "aspenfs\.features\.status\.feature",\n)',
        rf"\1{line}",
    )
    replace(source / "aspenfs/limits.py", r"^CHUNK_PIN_S = \d+", f"CHUNK_PIN_S = {PIN_S}")
    replace(source / "aspenfs/limits.py", r"^PROPOSAL_TIMEOUT_MS = [\d_]+", "PROPOSAL_TIMEOUT_MS = 2_900")
    replace(source / "aspenfs/limits.py", r"^AHEAD_NO_SPACE_MS = [\d_]+", "AHEAD_NO_SPACE_MS = 2_800")
    compileall.compile_dir(source, quiet=1)  # once, and not in each daemon and command
    with Cluster(3) as cluster:
        for node in cluster:
            node.environment["PYTHONPATH"] = str(source)
        yield cluster.start()


def read(node: Node, name: str) -> bytes:
    return node.run("cat", str(node.mountpoint / "notes" / name)).stdout


def chunks(node: Node) -> int:
    status = node.status()
    return -1 if status is None else status["figures"]["blob_chunks"]


def test_a_tree_in_one_module_and_one_line(cluster: Cluster) -> None:
    first, second, third = cluster
    # 4. What is there now
    first.aspen("notes", "put", "key", stdin=b"the key is under the mat\n")
    for node in cluster:
        assert node.sh("ls") == "cluster\nfiles\nforge\nkv\nnotes\nsecrets\ntopics\n"
        assert read(node, "key") == b"the key is under the mat\n"
    assert b"Write the note NAME" in first.aspen("notes", "put", "--help")
    assert b"Texts for everybody: put." in first.aspen("--help")

    # A chunk is on all nodes, is spared by collection, and goes when nothing names it any more.
    large, larger = (random.Random(seed).randbytes(200_000 + seed) for seed in (1, 2))
    second.aspen("notes", "put", "large", stdin=large)
    cluster.wait_for(lambda: [chunks(node) for node in cluster] == [1, 1, 1])
    time.sleep(1.5 * PIN_S)
    assert [chunks(node) for node in cluster] == [1, 1, 1]
    assert [read(node, "large") for node in cluster] == [large] * 3
    first.kill()
    cluster.wait_leader(but=first)  # an election may outlast the shortened timeout
    assert read(second, "large") == large
    first.start()
    cluster.wait_healthy()
    third.aspen("notes", "put", "large", stdin=larger)
    assert [read(node, "large") for node in cluster] == [larger] * 3
    cluster.wait_for(lambda: [chunks(node) for node in cluster] == [1, 1, 1], 5 * PIN_S)

    # Checks know its rows and its chunks, online and offline, and repairing leaves them where they are.
    for node in cluster:
        assert json.loads(node.aspen("check", "--json"))["clean"]
        assert "aspen_notes_total 2" in node.sh("cat cluster/metrics")
    third.stop()
    assert b"clean" in third.aspen("check", "--offline", "--repair")
    third.start()
    assert read(third, "large") == larger
    assert len(set(cluster.digests().values())) == 1
