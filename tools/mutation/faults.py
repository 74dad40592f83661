"""Finds the faults of a source file, and rewrites it so that `switch.py` can turn each of them on.

    if is_old and size > limit:    `is_old` is negated, or always true; so is `size > limit`; > becomes >=

A condition is dropped by giving it the value with which it no longer decides: true in an `and`, false in an
`or` or a `while`, and each of the two if it stands alone. It is still evaluated, so `:=` binds its name.

The call of a guard (`guard_calls.py`) is dropped too. A guard that refuses is skipped, also in a `with`,
and a guard of the majority's time gets a clock that no other member has confirmed.

Assertions get no faults, and neither does code outside functions, which has run before a test begins.
"""

import ast
import copy
import re
from collections import Counter
from typing import Final, NamedTuple

from tools.mutation import guard_calls

SWITCH_MODULE: Final = "_mutant_switch"
_NO_FAULT: Final = 0
_MOVED_BOUNDARY: Final = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
_PREDICATE: Final = re.compile(r"_?(is|has|may|can)_|(any|all|isinstance|startswith|endswith)$")
_EITHER: Final = (True, False)


class Fault(NamedTuple):
    number: int
    file: str
    line: int
    function: str  # with those around it, as in `outer.inner`
    change: str
    occurrence: int  # of that change in that function, from 1


def add_switches(
    file: str, source: str, first_number: int, *, changes_conditions: bool = True
) -> tuple[str, list[Fault]]:
    """Returns the rewritten source, and its faults in the order of their lines."""
    module = ast.parse(source, file)
    rewriter = _Rewriter(file, first_number, guard_calls.imported_clock_guards(module), changes_conditions)
    rewriter.visit(module)
    # Only the docstring and imports from __future__ have to come before the new import.
    position = int(ast.get_docstring(module) is not None)
    position += sum(isinstance(node, ast.ImportFrom) and node.module == "__future__" for node in module.body)
    module.body.insert(position, ast.Import([ast.alias(SWITCH_MODULE)]))
    return ast.unparse(module), sorted(rewriter.faults, key=lambda fault: fault.line)


def _is_boolean(node: ast.expr) -> bool:
    """Whether an expression looks like a condition wherever it stands. `size or 0` does not."""
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()) | ast.BoolOp(op=ast.And()):
            return True
        case ast.BoolOp(values=operands):
            return any(map(_is_boolean, operands))
        case ast.Call(func=inner) | ast.Await(value=inner):
            return _is_boolean(inner)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return _PREDICATE.match(name) is not None
    return False


def _switch_call(name: str, value: ast.expr, *numbers: int) -> ast.Call:
    function = ast.Attribute(ast.Name(SWITCH_MODULE), name)
    return ast.Call(function, [value, *map(ast.Constant, numbers)], [])


class _Rewriter(ast.NodeTransformer):
    def __init__(
        self, file: str, first_number: int, clock_guards: set[str], changes_conditions: bool
    ) -> None:
        self._file = file
        self._clock_guards = clock_guards
        self._changes_conditions = changes_conditions
        self._first_number = first_number
        self._functions: list[str] = []  # around the visited node, the outermost first
        self._occurrences = Counter[tuple[str, str]]()  # by function and change, so far
        self.faults: list[Fault] = []

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            self._functions.append("lambda" if isinstance(node, ast.Lambda) else node.name)
            self.generic_visit(node)
            self._functions.pop()
            return node
        if not self._functions:
            return self.generic_visit(node)
        match node:
            case ast.Assert():
                return node
            case ast.Expr() if guard_calls.is_refusing_guard(node.value):
                return self._refusing_guard(node)
            case ast.withitem(optional_vars=None) if guard_calls.is_refusing_guard(node.context_expr):
                return self._entered_guard(node)
            case ast.Name(id=name) if name in self._clock_guards:  # it may be an argument of `partial`
                return _switch_call("clock_guard", node, self._add(node, f"the guard `{name}` is dropped"))
            case _ if not self._changes_conditions:
                pass
            case ast.If() | ast.IfExp() | ast.While():
                dropped_as = (False,) if isinstance(node, ast.While) else _EITHER
                test = self._condition(node.test, dropped_as)
                del node.test  # or it would be visited again
                self.generic_visit(node)
                node.test = test
                return node
            case ast.comprehension():
                node.iter = self.visit(node.iter)
                node.ifs = [self._condition(test, _EITHER) for test in node.ifs]
                return node
            case ast.Compare() | ast.BoolOp() | ast.UnaryOp() if _is_boolean(node):
                return self._condition(node, _EITHER)
        return self.generic_visit(node)

    def _refusing_guard(self, statement: ast.Expr) -> ast.With:
        """Returns `with refusing_guard(NUMBER) as IS_CALLED: if IS_CALLED: STATEMENT`."""
        number = self._add(statement.value, f"the guard `{ast.unparse(statement)}` is dropped")
        self.generic_visit(statement)
        is_called = ast.Name("_mutant_is_called")
        switch = ast.withitem(_switch_call("refusing_guard", ast.Constant(number)), is_called)
        return ast.With([switch], [ast.If(is_called, [statement], [])], lineno=statement.lineno)

    def _entered_guard(self, item: ast.withitem) -> ast.withitem:
        """Returns `entered_guard(lambda: CALL, NUMBER)`."""
        number = self._add(item.context_expr, f"the guard `{ast.unparse(item.context_expr)}` is dropped")
        self.generic_visit(item)
        call = ast.Lambda(ast.arguments(), item.context_expr)
        return ast.withitem(_switch_call("entered_guard", call, number))

    def _condition(self, node: ast.expr, dropped_as: tuple[bool, ...]) -> ast.expr:
        """Gives faults to each part of a condition. `dropped_as` has the values that drop the whole of it."""
        match node:
            case ast.Constant():
                return node
            case ast.BoolOp():
                neutral = isinstance(node.op, ast.And)
                node.values = [self._condition(operand, (neutral,)) for operand in node.values]
                return node
            case ast.UnaryOp(op=ast.Not()):
                node.operand = self._condition(node.operand, tuple(not value for value in dropped_as))
                return node
        text = ast.unparse(node)
        negated = self._add(node, f"`{text}` is negated")
        always_true = self._add(node, f"`{text}` is always true") if True in dropped_as else _NO_FAULT
        always_false = self._add(node, f"`{text}` is always false") if False in dropped_as else _NO_FAULT
        if isinstance(node, ast.Compare) and all(type(operator) in _MOVED_BOUNDARY for operator in node.ops):
            self._move_boundaries(node)
        else:
            self.generic_visit(node)
        return _switch_call("condition", node, negated, always_true, always_false)

    def _move_boundaries(self, node: ast.Compare) -> None:
        numbers = []
        for position, operator in enumerate(node.ops):
            moved = copy.deepcopy(node)
            moved.ops[position] = _MOVED_BOUNDARY[type(operator)]()
            numbers.append(self._add(node, f"`{ast.unparse(node)}` becomes `{ast.unparse(moved)}`"))
        node.left, *node.comparators = (
            _switch_call("Operand", self.visit(operand), number)
            for operand, number in zip([node.left, *node.comparators], [*numbers, _NO_FAULT], strict=True)
        )

    def _add(self, node: ast.expr, change: str) -> int:
        number = self._first_number + len(self.faults)
        function = ".".join(self._functions)
        self._occurrences[function, change] += 1
        occurrence = self._occurrences[function, change]
        self.faults.append(Fault(number, self._file, node.lineno, function, change, occurrence))
        return number
