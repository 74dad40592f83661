"""The kernel opens each directory, and keeps its listing while that is unchanged."""

from pathlib import Path

import pytest

from aspenfs.fuse.operations import ENTRIES_A_STEP
from tests.support.fuse.toydaemon import ToyDaemon

pytestmark = pytest.mark.mount


class MemoryDaemon(ToyDaemon):
    script = "tests/fuse/memoryfs.py"


USE = """
d = m + "/files/d"
os.makedirs(d + "/sub/deep")
for n in range(700): open(f"{d}/f{n}", "w").close()
names = {f"f{n}" for n in range(700)} | {"sub"}
for _ in range(5): assert set(os.listdir(d)) == names and len(os.listdir(d)) == len(names)
one, two = os.scandir(d), os.scandir(d)
seen = [next(one).name for _ in range(300)]
os.unlink(f"{d}/{seen[0]}"); os.rename(f"{d}/f699", f"{d}/moved")
seen += [entry.name for entry in one]
assert len(set(seen)) == len(seen) and names - {"f699"} <= set(seen)
assert names - {seen[0], "f699"} <= {entry.name for entry in two}
assert set(os.listdir(d)) == names - {seen[0], "f699"} | {"moved"}
assert [(at, sorted(below)) for at, below, _ in os.walk(m)] == [
    (m, ["files"]), (m + "/files", ["d"]), (d, ["sub"]), (d + "/sub", ["deep"]), (d + "/sub/deep", [])]
descriptor = os.open(d + "/sub/deep", os.O_RDONLY)
os.fsync(descriptor)
os.rmdir(d + "/sub/deep")
assert os.listdir(descriptor) == []
os.close(descriptor)
for _ in range(5): assert os.listdir(d + "/sub") == []
"""


@pytest.mark.parametrize("options", [(), ("--stock",)])
def test_directories_are_the_same_with_either_loop(tmp_path: Path, options: tuple[str, ...]) -> None:
    with MemoryDaemon(tmp_path / "mount", *options) as daemon:
        daemon.run_in_mount(USE)
        counts = daemon.ask("requests")
    requests_per_listing = 700 // ENTRIES_A_STEP + 2
    assert counts["read"] < 5 * requests_per_listing, "most listings came from the kernel's own pages"
    assert counts["opened"] > 20
