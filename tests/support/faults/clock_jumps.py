"""Makes the clocks of several daemons and commands jump together, through `jumped/sitecustomize.py`."""

import mmap
from pathlib import Path

_HOOK = Path(__file__).parent / "jumped" / "sitecustomize.py"


class JumpingClock:
    def __init__(self, path: Path) -> None:
        """`path` is a new file, which the programs share."""
        path.write_bytes(bytes(8))
        with path.open("r+b") as file:
            self._ahead_ns = memoryview(mmap.mmap(file.fileno(), 8)).cast("Q")
        self.environment = {"ASPEN_JUMP_FILE": str(path), "PYTHONPATH": f"{_HOOK.parent}:{_HOOK.parents[4]}"}
        self.source = _HOOK.read_text()  # for a Python that ignores PYTHONPATH

    def jump(self, seconds: int) -> None:
        self._ahead_ns[0] += seconds * 10**9
