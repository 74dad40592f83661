"""Builds the Python environment in which tools/coverage measures, and reads its results.

The environment has the packages and commands of the running one, and bytecode of aspenfs/ with a probe before
each statement. A child process inherits it through `sys.executable`, whatever its variables, user and
namespaces are. Processes of any other environment never load a probe.
"""

import ast
import json
import marshal
import py_compile
import shutil
import sys
import sysconfig
import venv
from dataclasses import dataclass
from pathlib import Path

from tools.line_coverage import probes
from tools.line_coverage.probes import CODE, RECORD, UNRUN, identity

INDEX = "index.json"  # for each source file: its path, its identity, its offset in UNRUN, its probes' lines
_PROBES = "_coverage_probes"  # the name of probes.py in the environment


@dataclass(frozen=True, slots=True)
class Measured:
    """The result for one source file."""

    path: Path  # relative to the checkout
    lines: list[int]  # on which a statement starts, ascending
    missing: set[int]  # the lines with a statement that no process has reached
    is_stale: bool  # the file has changed since the run began


def build(root: Path, directory: Path) -> None:
    """Replaces `directory` with an environment that measures the checkout `root`."""
    venv.create(directory, clear=True, symlinks=True)
    _copy_commands(directory / "bin")
    (directory / CODE).mkdir()
    index, offset = [], 0
    for source in sorted((root / "aspenfs").rglob("*.py")):
        version = identity(str(source))
        code, lines = _instrument(source, offset, reached=set())
        if lines:
            (directory / CODE / version).write_bytes(code)
            index.append((str(source.relative_to(root)), version, offset, lines))
            offset += len(lines)
    (directory / UNRUN).write_bytes(b"\1" * offset)
    (directory / UNRUN).chmod(0o666)  # tests start processes as other users
    (directory / INDEX).write_text(json.dumps(index))

    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(directory)}))
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if entry.name == "__pycache__":
            shutil.copytree(entry, packages / entry.name)  # not linked, because one file is added below
        elif entry.stem != _PROBES:
            (packages / entry.name).symlink_to(entry)
    shutil.copy(probes.__file__, packages / f"{_PROBES}.py")
    py_compile.compile(str(packages / f"{_PROBES}.py"), doraise=True)
    (packages / f"{_PROBES}.pth").write_text(f"import {_PROBES}; {_PROBES}.install()\n")


def drop_reached_probes(root: Path, directory: Path) -> None:
    """Compiles again without the probes that have been reached, so processes that start later run faster."""
    unrun = (directory / UNRUN).read_bytes()
    for path, version, offset, lines in json.loads((directory / INDEX).read_text()):
        reached = {index for index in range(len(lines)) if not unrun[offset + index]}
        if reached and not _is_stale(root / path, version):
            code, _ = _instrument(root / path, offset, reached)
            (directory / "next").write_bytes(code)
            (directory / "next").replace(directory / CODE / version)  # an import reads all of either version


def read(root: Path, directory: Path) -> list[Measured]:
    """The results so far; the run may still be going on."""
    unrun, results = (directory / UNRUN).read_bytes(), []
    for path, version, offset, lines in json.loads((directory / INDEX).read_text()):
        missing = {line for probe, line in enumerate(lines, offset) if unrun[probe]}
        results.append(Measured(Path(path), sorted(set(lines)), missing, _is_stale(root / path, version)))
    return results


def _is_stale(source: Path, version: str) -> bool:
    return not source.exists() or identity(str(source)) != version


def _copy_commands(target: Path) -> None:
    """Scripts such as `aspen` get the new interpreter; compiled programs are linked."""
    origin = Path(sys.executable).parent
    for command in origin.iterdir():
        copy = target / command.name
        if copy.exists() or not command.is_file():
            continue
        with command.open("rb") as file:
            is_script = file.read(2) == b"#!"
        if is_script:
            copy.write_bytes(command.read_bytes().replace(bytes(origin), bytes(target)))
            shutil.copymode(command, copy)
        else:
            copy.symlink_to(command)


def _instrument(source: Path, offset: int, reached: set[int]) -> tuple[bytes, list[int]]:
    """The marshalled code with the probes not in `reached`, and the lines of all probes."""
    module = ast.parse(source.read_bytes(), source)
    first = next((index for index, statement in enumerate(module.body) if _counts(statement)), 0)
    lines: list[int] = []
    _insert_probes(module, lines, reached)
    flags = tuple((_flag(index), offset + index) for index in range(len(lines)) if index not in reached)
    module.body[first:first] = ast.parse(f"__import__({_PROBES!r}).attach(globals(), {flags})").body
    return marshal.dumps(compile(module, source, "exec", dont_inherit=True)), lines


def _insert_probes(node: ast.AST, lines: list[int], reached: set[int]) -> None:
    """One probe for each statement, not each block: an exception or a kill can end a block anywhere."""
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        block = getattr(node, field, None)
        if not block or (field == "body" and _is_for_type_checker(node)):
            continue
        probed = []
        for child in block:
            if _counts(child):
                if len(lines) not in reached:
                    probed.append(_probe(len(lines), child))
                lines.append(child.lineno)
            _insert_probes(child, lines, reached)
            probed.append(child)
        block[:] = probed


def _is_for_type_checker(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"


def _counts(node: ast.AST) -> bool:
    """Whether it is a statement that does something at run time, unlike a docstring or `...`."""
    match node:
        case ast.Expr(ast.Constant()) | ast.Global() | ast.Nonlocal() | ast.ImportFrom("__future__"):
            return False
    return isinstance(node, ast.stmt)


def _flag(index: int) -> str:
    return f"_coverage_{index}"


def _probe(index: int, statement: ast.stmt) -> ast.stmt:
    """It has the position of the statement, so tracebacks stay as they are."""
    function, flag = ast.Name(RECORD, ast.Load()), ast.Name(_flag(index), ast.Load())
    argument = ast.Constant(flag.id)
    call = ast.Call(function, [argument], [])
    body = ast.Expr(call)
    probe = ast.If(flag, [body], [])
    for node in (function, flag, argument, call, body, probe):
        node.lineno = node.end_lineno = statement.lineno
        node.col_offset = node.end_col_offset = statement.col_offset
    return probe
