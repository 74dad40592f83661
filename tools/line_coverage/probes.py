"""The part of tools/coverage that runs in each measured process: it loads and serves the probes.

tools/coverage copies this file into the measuring environment, where a .pth file calls `install`. Thousands
of processes start there, so it imports only what the interpreter has loaded already, and mmap.
"""

import marshal
import mmap
import os
import sys
from _frozen_importlib_external import SourceFileLoader

CODE = "code"  # a directory: the bytecode with probes, one file for each source file
UNRUN = "unrun"  # a file: one byte for each probe, 1 until a process reaches the probe
RECORD = "_coverage_record"  # the global function that a probe calls

_unrun: memoryview  # UNRUN, mapped and shared, so a store survives SIGKILL and needs no lock


def identity(path: str) -> str:
    """A name for this version of this file. A copy or an edited file has another, and is not measured."""
    status = os.stat(path)
    return f"{status.st_dev}-{status.st_ino}-{status.st_mtime_ns}-{status.st_size}"


def install() -> None:
    """Makes imports and `python -m` load the bytecode with probes, which never reaches __pycache__."""
    global _unrun
    if SourceFileLoader.get_code.__module__ == __name__:
        return  # the site module reads the .pth files of a virtual environment twice
    with open(f"{sys.prefix}/{UNRUN}", "r+b", buffering=0) as file:
        _unrun = memoryview(mmap.mmap(file.fileno(), 0))
    get_ordinary_code = SourceFileLoader.get_code

    def get_code(loader: SourceFileLoader, name: str) -> object:
        if name.partition(".")[0] == "aspenfs":
            try:
                with open(f"{sys.prefix}/{CODE}/{identity(loader.path)}", "rb", buffering=0) as file:
                    return marshal.loads(file.read())
            except FileNotFoundError:
                pass
        return get_ordinary_code(loader, name)

    SourceFileLoader.get_code = get_code  # type: ignore[method-assign, assignment]


def attach(namespace: dict[str, object], flags: tuple[tuple[str, int], ...]) -> None:
    """Gives a module the globals that its probes use; `flags` has their names and offsets in UNRUN.

    A probe is `if flag: RECORD("flag")`: testing a global bool is the cheapest check that Python has. Flags
    of probes that earlier processes have reached start as False, so the shared pages are seldom written.
    """
    unrun, offsets = _unrun.cast("?"), dict(flags)

    def record(flag: str) -> None:
        unrun[offsets[flag]] = namespace[flag] = False

    for flag, offset in flags:
        namespace[flag] = unrun[offset]
    namespace[RECORD] = record
