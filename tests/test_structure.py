"""The shape of the source, and the pages that lead through it."""

import ast
import re
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[1]


def functions_of(path: str) -> set[str]:
    """`function` and `Class.method` of a module."""
    module = ast.parse((ROOT / "aspenfs" / path).read_bytes())
    classes = {f"{node.name}.": node.body for node in module.body if isinstance(node, ast.ClassDef)}
    return {
        prefix + node.name
        for prefix, body in {"": module.body, **classes}.items()
        for node in body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }


def test_the_architecture_names_functions_that_exist() -> None:
    page = (ROOT / "docs/dev/architecture.md").read_text(encoding="utf-8")
    named = re.findall(r"`([\w.]+)`\s+\(`([\w/]+\.py)`\)", page)
    assert len(named) == page.count(".py`") > 0
    assert not [(name, path) for name, path in named if name not in functions_of(path)]


def test_no_modules_import_each_other_in_a_circle() -> None:
    """Imports inside functions and under TYPE_CHECKING count too. CycleError lists the modules."""
    graph = grimp.build_graph("aspenfs", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert any(imports.values())
    TopologicalSorter(imports).prepare()


@cache
def imports_of_tests() -> list[tuple[str, str]]:
    """Returns (importer, imported module) for each import from tests/ in tests/ and tools/."""
    graph = grimp.build_graph("tests", "tools", cache_dir=None)
    found = [
        (importer, name)
        for importer in sorted(graph.modules)
        for name in graph.find_modules_directly_imported_by(importer)
        if name.startswith("tests.")
    ]
    assert found
    return found


def test_nothing_imports_a_test_file() -> None:
    """What several files need belongs in a module of its own."""
    assert not [(importer, name) for importer, name in imports_of_tests() if ".test_" in name]


def test_helpers_that_several_folders_import_are_in_support() -> None:
    """Each feature counts as one folder, in tests/features/ and in tests/mount/."""

    def folder(module: str) -> str:
        return re.match(r"\w+\.(features\.|mount\.)?\w+", module)[0]

    assert not [
        (importer, name)
        for importer, name in imports_of_tests()
        if folder(name) not in ("tests.support", folder(importer))
    ]
