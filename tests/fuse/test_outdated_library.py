"""A checkout whose compiled part is older than its source says how to rebuild it."""

import subprocess
import sys


def test_a_library_that_lacks_a_function_gives_advice_and_no_traceback():
    script = "import ctypes; old = ctypes.CDLL(None); ctypes.CDLL = lambda *_, **__: old; import aspenfs.fuse"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert (done.returncode, "tools/up" in done.stderr, "Traceback" in done.stderr) == (1, True, False)
