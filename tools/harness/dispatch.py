"""The command line of `tools/bench NAME` and `tools/stress NAME`, and the clean-up after a run.

A run is a module of its tool's folder (`FOLDERS`) with `add_arguments(parser)` and `run(arguments)`, which
may return an exit code. Its docstring is its help. `QUICK`, if it has one, holds the options of its smallest
size. If it sets `PASSES_ON`, the words that its parser does not know are in `arguments.rest`. This module
imports only the standard library, because it starts under the system's Python.
"""

import argparse
import ast
import importlib
import os
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = {"bench": "benchmarks", "stress": "stress_runs"}
CLEANUP = ExitStack()  # unwound when the run ends, however it ends
STOPPED = (KeyboardInterrupt, SystemExit)  # what Ctrl-C and SIGTERM raise in a run


def summaries(tool: str) -> dict[str, str]:
    """Returns the first line of each run's docstring, by the run's name. It imports none of them."""
    paths = (ROOT / "tools" / FOLDERS[tool]).glob("*.py")
    return {
        path.stem.replace("_", "-"): ast.get_docstring(ast.parse(path.read_bytes())).partition("\n")[0]
        for path in sorted(paths, key=lambda path: (path.stem != "main", path))
        if b"\ndef add_arguments(" in path.read_bytes()
    }


def load(tool: str, name: str) -> tuple[ModuleType, argparse.ArgumentParser]:
    """Imports a run, and builds the parser of its options."""
    module = importlib.import_module(f"tools.{FOLDERS[tool]}.{name.replace('-', '_')}")
    parser = argparse.ArgumentParser(
        f"tools/{tool} {name}",
        description=module.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(parser=parser, quick=False, scratch=None)
    module.add_arguments(parser)
    if hasattr(module, "QUICK"):
        parser.add_argument("--quick", action="store_true", help=f"only to see that it works: {module.QUICK}")
    if tool == "bench":
        parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures there too")
        parser.add_argument(
            "--scratch", type=Path, metavar="DIR", help="for nodes and data, on the disk to measure ($TMPDIR)"
        )
    for action in parser._actions:
        if (
            type(action.default) in (int, float)
            and action.dest != "seed"
            and "default" not in (action.help or "")
        ):
            action.help = f"{action.help or ''} (default: %(default)s)"
    return module, parser


def main(tool: str, description: str) -> int:
    """Runs the run that the command line names, or lists the names. Returns the exit code."""
    python = ROOT / ".venv" / "bin" / "python"
    if Path(sys.prefix) != ROOT / ".venv" and python.exists():
        os.execv(python, [python, *sys.argv])
    name, *words = sys.argv[1:] or ["--help"]
    known = summaries(tool)
    if name in ("-h", "--help"):
        print(f"usage: tools/{tool} NAME [--help | OPTION ...]\n\n{description}")
        print("\n".join(f"  {name:17}{summary}" for name, summary in known.items()))
        return 0
    if name not in known:
        print(f"tools/{tool}: unknown name {name}; choose one of {', '.join(known)}", file=sys.stderr)
        return 2
    module, parser = load(tool, name)
    if hasattr(module, "PASSES_ON"):
        arguments, rest = parser.parse_known_args(words)
        arguments.rest = rest
    else:
        arguments = parser.parse_args(words)
    if arguments.quick:
        arguments = parser.parse_args([*module.QUICK.split(), *words])
    if arguments.scratch:
        if not arguments.scratch.is_dir():
            parser.error(f"{arguments.scratch} is not a directory")
        tempfile.tempdir = str(arguments.scratch.resolve())
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # not under nohup(1)
        signal.signal(signal.SIGHUP, lambda *_: sys.exit(129))
    try:
        return module.run(arguments) or 0
    except KeyboardInterrupt:
        return 130
    finally:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)  # a second one would leave mounts behind
        CLEANUP.close()
