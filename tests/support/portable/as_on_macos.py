"""Importing this takes from a Python on Linux what macOS lacks: names, ctypes' libc, /proc and the CAs.

The kernel stays Linux, so this shows nothing about the behaviour of macOS's signals, fork or ps.
"""

import errno
import os
import ssl
import sys
import sysconfig
import types

with open(os.path.join(os.path.dirname(__file__), "linux_names.txt")) as _names:
    for _module, *_absent in (line.split() for line in _names if line[0] != "#"):
        for _name in _absent:
            vars(__import__(_module)).pop(_name, None)
sysconfig.get_config_vars()
sys.platform = "darwin"
sys.modules["ctypes"] = None
sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
ssl.SSLContext.set_default_verify_paths = lambda self: None


def _refuse(path):
    name = os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else ""
    if f"{name}/".startswith(("/proc/", "/sys/", "/dev/shm/")):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)


def _guarded(call):
    return lambda path, *more, **named: _refuse(path) or call(path, *more, **named)


sys.addaudithook(lambda event, words: event in ("open", "os.listdir", "os.scandir") and _refuse(words[0]))
os.stat, os.lstat, os.readlink = map(_guarded, (os.stat, os.lstat, os.readlink))
