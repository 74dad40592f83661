"""Runs `tools/stress model` for a test."""

import subprocess
import sys
from pathlib import Path

STRESS = Path(__file__).resolve().parents[3] / "tools" / "stress"


def model(*options: str) -> str:
    """Runs in a process of its own, which has fixed hashes and whose clock is replaced."""
    done = subprocess.run(
        [sys.executable, STRESS, "model", *options], capture_output=True, text=True, check=False
    )
    assert not done.returncode, done.stdout + done.stderr
    return done.stdout
