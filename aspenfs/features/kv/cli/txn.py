"""`aspen kv txn`: reads a transaction as text or JSON, runs it, and prints the results. `txn_parser.py` has
the grammar.
"""

import os
import sys
from collections.abc import Sequence

import click

from aspenfs import errors
from aspenfs.client.keys import TxnResult, txn_result
from aspenfs.console.command_context import with_advice
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_COMPARE_FAILED,
    Failure,
    escape_bytes,
    failures,
    flush,
    print_bytes,
    print_json,
)
from aspenfs.console.path_types import Use
from aspenfs.control.key_record import record_json
from aspenfs.features.kv.cli.completion import KeyParam
from aspenfs.features.kv.cli.txn_parser import Body, parse
from aspenfs.features.kv.cli.writes import run_txn
from aspenfs.host import user_files
from aspenfs.limits import CONTROL_FRAME_BYTES_MAX


@click.command(
    epilog="""\b
The text: one clause a line; words are quoted as in the shell; a word that begins with # begins a comment.
  if exists KEY | if absent KEY | if empty PREFIX
  if value KEY = VALUE | if mod|create|version KEY = NUMBER       also != < >
  then|else put KEY VALUE [LEASE] | append KEY VALUE
  then|else delete KEY | delete-prefix PREFIX
  then|else get KEY | ls PREFIX [LIMIT]

\b
Move a key, unless it changed meanwhile:
  aspen kv txn <<'END'
  if mod app/old = 1207
  if absent app/new
  then put app/new "the value"
  then delete app/old
  else get app/old
  END

\b
The same as JSON ("key_encoding": "base64" and "value_encoding": "base64" where it is not text):
  {"compare": [{"target": "mod", "key": "app/old", "operator": "=", "operand": 1207},
               {"target": "absent", "key": "app/new"}],
   "then": [{"op": "put", "key": "app/new", "value": "the value"}, {"op": "delete", "key": "app/old"}],
   "else": [{"op": "get", "key": "app/old"}]}
Further in JSON: {"op": "delete_range" | "range", "prefix": "app/"}, {"target": "empty", "prefix": "app/"}.

\b
Exit code 0: "then" was done; 3: a compare failed and "else" was done.
"""
)
@click.option("--file", metavar="FILE", help="Read the transaction from FILE, not from stdin.")
@json_option
@click.pass_obj
def txn(settings: GlobalOptions, file: str | None, as_json: bool) -> None:
    """Run several compares and changes as one atomic transaction.

    Reads a transaction from stdin. If all compares hold, the "then" clauses run, and otherwise the "else"
    clauses. At most 128 clauses of each kind, and 1 MiB in all.
    """
    with failures():
        source = _read(file)
        try:
            compares, then, else_ = parse(source)
        except ValueError as error:
            raise click.UsageError(f"{file or 'stdin'}: {error}") from None
        if not then and not else_:
            raise click.UsageError(f'{file or "stdin"}: nothing to do: no "then" and no "else"')
        written = dict.fromkeys(
            os.fsdecode(clause["key"]) for clause in (*then, *else_) if clause["op"] in ("put", "append")
        )
        paths = [(KeyParam(Use.CREATE), key) for key in written]
        with with_advice(click.get_current_context(), paths), settings.client() as client:
            result = txn_result(run_txn(client, compares, then, else_))
        _show(result, then if result.succeeded else else_, as_json)
        flush()
    if not result.succeeded:
        sys.exit(EXIT_COMPARE_FAILED)


def _read(file: str | None) -> bytes:
    size = CONTROL_FRAME_BYTES_MAX
    try:
        return user_files.read_bytes("-" if file is None else file, size)
    except errors.TooLarge:
        raise Failure(
            f"the transaction is too large: the limit is {size} bytes", name="TxnTooLarge"
        ) from None


def _show(result: TxnResult, operations: Sequence[Body], as_json: bool) -> None:
    """Prints the results of the branch that ran: a line for each operation, with the records that it read
    below it.
    """
    if as_json:
        responses: list[Body] = []
        for operation, (key_count, records) in zip(operations, result.results, strict=True):
            body: Body = {"op": operation["op"]}
            if operation["op"] in ("get", "range"):
                body["records"] = [record_json(record) for record in records]
            elif key_count is not None:
                body["deleted"] = key_count
            responses.append(body)
        print_json({"succeeded": result.succeeded, "revision": result.revision, "responses": responses})
        return
    branch, outcome = ("then", "succeeded") if result.succeeded else ("else", "compare failed")
    print_bytes([f"{outcome}: revision {result.revision}\n".encode()])
    for operation, (key_count, records) in zip(operations, result.results, strict=True):
        subject = escape_bytes(operation["key"] if "key" in operation else operation["start"])
        count = "" if key_count is None else f": {key_count}"
        print_bytes([f"{branch} {operation['op']} {subject}{count}\n".encode()])
        for record in records:
            print_bytes([f"  {escape_bytes(record.key)} {escape_bytes(record.value or b'')}\n".encode()])
