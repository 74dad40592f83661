"""The page of the Python API. It reads the source, since printed annotations differ between Pythons."""

import ast
import inspect
from collections.abc import Iterator

from aspenfs import client
from tools.reference_pages.markdown import escaped, names, prose, table

_FIRST = ("Client", "If", "Op", "Lease", "Lock", "Topic")
_INTRODUCTION = """
`aspenfs.client` gives a program keys, watches, leases, locks, elections and topics. It is synchronous, talks
to the node on the same host, and imports no other package than msgpack. The pages on
[keys](../kv.md#use-the-python-client) and [topics](../topics.md) introduce them. Use the
[commands](commands.md) to create topics, and for secrets, the event stream and administration.

## What is public

The names on this page, the errors that they raise, and the record of a feature (`aspenfs.features.record`)
stay compatible from release to release. All other modules are internal, including those below
`aspenfs.client`, and may move, change or go in any release.

In the signatures, `Data` is `str | bytes`, and `Operator` is `"="`, `"!="`, `"<"` or `">"`. `Compare` and
`Operation` are the opaque results of [`If`](#if) and [`Op`](#op).

## Errors and retries

Errors are subclasses of `aspenfs.errors.AspenError`. A read that gets no answer within `timeout_s` raises the
last error, such as `Unreachable` or `NoQuorum`. A write raises `OutcomeUnknown`, and may still take effect.
An attempt that has started can outlast `timeout_s` by as much again.

The cluster applies a retried write or publish only once, and returns its first result. It remembers a write
for [a limited time](limits.md#keys), so the client never retries after 30 minutes, even if its host has
slept.

Watches, leases and consumers wait through an outage without a time limit. To resume a watch after your own
program restarts, store the last revision and pass the next one as `from_revision`. The records that `ls`
returns belong to one revision, unless the history is compacted during the call.

Leaving the `with` block of a lost lease raises `LeaseNotFound`, and that of a lost lock raises `LockLost`. A
host that is cut off learns that its lease has expired only when it reconnects, so use a lock to exclude
others. Leases and locks belong to the process that took them, and not to its forks.
"""


def blocks() -> Iterator[str]:
    yield "# Python API"
    yield prose(_INTRODUCTION)
    for name in dict.fromkeys([*_FIRST, *client.__all__]):
        if inspect.isclass(public := getattr(client, name)):
            yield from _class(public)
        else:
            assert f"`{name}`" in _INTRODUCTION, f"describe {name}"


def _class(public: type) -> Iterator[str]:
    tree = ast.parse(inspect.getsource(public)).body[0]
    methods = {one.name: one for one in tree.body if isinstance(one, ast.FunctionDef)}
    yield f"## {tree.name}"
    if public is client.Client:  # programs construct no other class
        yield f"`Client({_parameters(public, methods['__init__'])})`"
    yield prose(_docstring(tree))
    if fields := [ast.unparse(one) for one in tree.body if isinstance(one, ast.AnnAssign)]:
        yield prose(f"It is a named tuple of {names(fields)}.")
    rows = []
    for name, method in methods.items():
        if not name.startswith("_"):
            is_property = isinstance(getattr(public, name), property)
            call = f"{name}:" if is_property else f"{name}({_parameters(public, method)}) ->"
            result = ast.unparse(method.returns).strip("'").replace(", None, None]", "]")
            rows.append((f"`{call} {result}`", _docstring(method)))
    if any(text for _, text in rows):
        yield table(("member", "description"), rows)
    else:
        yield "\n".join(f"- {signature}" for signature, _ in rows)


def _docstring(node: ast.ClassDef | ast.FunctionDef) -> str:
    return escaped(ast.get_docstring(node) or "")


def _parameters(public: type, method: ast.FunctionDef) -> str:
    """Returns the parameters without `self`, and with the values of the constants among their defaults."""
    text = ast.unparse(method.args).removeprefix("self").removeprefix(", ")
    for default in method.args.defaults + method.args.kw_defaults:
        if isinstance(default, ast.Name):
            text = text.replace(default.id, repr(getattr(inspect.getmodule(public), default.id)))
    return text.replace("=", " = ")
