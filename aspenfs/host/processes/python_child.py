"""Prepares the start of a module of aspenfs as a child process: its command, environment and session.

A child runs the code of its parent, never a module from the current directory. It gets none of the parent's
credentials or terminal, and writes its errors to the parent's log.
"""

import os
import sys
from collections.abc import Sequence
from typing import Any, Final

from aspenfs.host import import_path
from aspenfs.host.installation import installation_guard

_NAMES: Final = ("PATH", "HOME", "TMPDIR", "TZ", "LANG")  # of the variables that Python and libraries need
_PREFIXES: Final = ("PYTHON", "LC_", "LD_", "MALLOC_", "OPENSSL_", "CRYPTOGRAPHY_")
_APART: Final = {"cwd": "/", "start_new_session": True}


def prepare(module: str, *arguments: object, variables: Sequence[str] = (), **options: Any) -> dict[str, Any]:
    """Returns the arguments of `subprocess.Popen` or `children.start`, in which `options` prevail.

    `variables` are the prefixes of more variables to pass on. Raises Unavailable if the installation has
    changed.
    """
    installation_guard.check()
    prefixes = *_PREFIXES, *variables
    environ = {
        name: value for name, value in environment().items() if name in _NAMES or name.startswith(prefixes)
    }
    if environ.get("PYTHONPATH"):
        environ["PYTHONPATH"] = ":".join(map(os.path.abspath, environ["PYTHONPATH"].split(":")))
    command = [*module_command(import_path.__name__), module, *map(str, arguments)]
    return {"args": command, "env": environ, **_APART, **options}


def prepare_bare(
    module: str, *arguments: object, imports: Sequence[str] = (), **options: Any
) -> dict[str, Any]:
    """Like `prepare`, for a module that needs no library. It starts sooner, and `env` can be that of the
    program which it runs. `imports` are all its modules of aspenfs, if only those are to be checked.
    """
    if imports:
        installation_guard.check_modules(imports)
    else:
        installation_guard.check()
    return {"args": [*python_command(module), *map(str, arguments)], "env": {}, **_APART, **options}


def environment() -> dict[str, str]:
    """Returns this process's variables, but not Python's own if it ignores them, as in the package."""
    if not sys.flags.ignore_environment:
        return dict(os.environ)
    return {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}


def module_command(module: str) -> list[str]:
    """Returns the command that runs a module. Start it with `environment`."""
    # Not -I: after a downgrade, the package of an earlier release finds keepers and daemons by these words.
    return [sys.executable, "-P", "-m", module]


def python_command(module: str) -> list[str]:
    """Returns the command that runs `main` of a module of aspenfs, quickly and whatever the environment."""
    root = __file__.rsplit("/", __name__.count(".") + 1)[0]
    script = f"import sys; sys.path.append({root!a}); from {module} import main; main()"
    return [sys.executable, "-I", "-S", "-c", script]
