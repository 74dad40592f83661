"""Codes of a second factor, as oathtool computes them."""

import subprocess
import time


def code(key, at_s=None):
    command = "oathtool", "--totp", "--base32", f"--now=@{int(at_s or time.time())}", key
    return subprocess.check_output(command, text=True).strip()


def next_code(key):
    """The code of the next half minute, which is valid already."""
    return code(key, time.time() + 30)
