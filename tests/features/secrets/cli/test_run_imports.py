"""`aspen run` starts with each service and may stay beside it, so it loads little."""

import subprocess
import sys


def test_run_imports_neither_the_ciphers_nor_the_sealed_storage():
    script = "import sys, aspenfs.features.secrets.cli.run.command; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not {"cryptography", "aspenfs.features.access.core.storage"} & set(loaded)
