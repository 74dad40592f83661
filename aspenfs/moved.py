"""Keeps imports working that were written against release 0.2.0.

`moved.txt` lists the modules that have moved since, and the names that have changed. Each import of an old
name looks up the new one, and gives a DeprecationWarning that names it. `aspenfs/__init__.py` installs the
finder. No module of this package uses an old name.
"""

import importlib
import os
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

_PACKAGE = "aspenfs."
_DIRECTORY = os.path.dirname(__file__)


def _read_table() -> tuple[dict[str, str], dict[str, dict[str, str]]]:
    """Returns the new name of each old module, and for each old module its changed names."""
    modules: dict[str, str] = {}
    names: dict[str, dict[str, str]] = {}
    with open(os.path.join(_DIRECTORY, "moved.txt"), encoding="ascii") as table:
        for line in table:
            if line[0] in "#\n":
                continue
            old, new = line.split()
            if line[0] != " ":
                modules[_PACKAGE + old] = _PACKAGE + new
                changed = names[_PACKAGE + old] = {}
            else:
                changed[old] = new
    return modules, names


MODULES, NAMES = _read_table()


def _resolve(old_module: str, name: str) -> object:
    """Returns what `name` meant in `old_module`. It is the `__getattr__` of each module in the table."""
    if f"{old_module}.{name}" in MODULES:
        return importlib.import_module(f"{old_module}.{name}")
    elsewhere, _, new_name = NAMES[old_module].get(name, name).rpartition(":")
    new_module = _PACKAGE + elsewhere if elsewhere else MODULES[old_module]
    found = {} if name.startswith("__") else vars(importlib.import_module(new_module))
    if name == "__all__" and new_module != old_module:  # for `from old_module import *`
        public = (one for one in vars(importlib.import_module(new_module)) if not one.startswith("_"))
        return [*public, *NAMES[old_module]]
    if new_name not in found:
        raise AttributeError(f"module {old_module!r} has no attribute {name!r}")
    warnings.warn(f"{old_module}.{name} is now {new_module}.{new_name}", DeprecationWarning, stacklevel=2)
    return found[new_name]


class _KeptLoader(SourceFileLoader):
    """Loads a module that kept its place, and adds its old names to it."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module)["__getattr__"] = partial(_resolve, module.__name__)


class _MovedLoader(SourceFileLoader):
    """Makes an empty module that looks up each name in the module that replaced it."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(_resolve, module.__name__)


class _Finder:
    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        if name not in MODULES:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.origin is not None:  # a folder left with only __pycache__ has no origin
            if type(spec.loader) is SourceFileLoader:
                spec.loader = _KeptLoader(name, spec.origin)
            return spec
        spec = ModuleSpec(name, _MovedLoader(name, __file__))
        # Somebody may have added a module of their own to the old folder, such as trees/notes.py.
        spec.submodule_search_locations = [os.path.join(_DIRECTORY, *name.split(".")[1:])]
        return spec


def install() -> None:
    sys.meta_path.insert(0, _Finder)
