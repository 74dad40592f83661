"""`aspen kv rollback`: brings back the former value of a key, or the keys of a folder."""

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_UNREACHABLE, Failure, failures
from aspenfs.console.rollback import RollbackReport, dry_run_option, to_option
from aspenfs.features.kv.cli.completion import KeyParam
from aspenfs.features.kv.cli.kv import base64_option, key_bytes

_HISTORY = "`aspen kv history KEY` and `aspen kv history --prefix FOLDER/` list the values that are kept"


@click.command(
    epilog="""\b
Examples:
  aspen kv rollback app/conf                    undo the last write or deletion
  aspen kv rollback app/                        undo `rm -r`
  aspen kv rollback app/ --to 14:30 --dry-run
"""
)
@click.argument("key", type=KeyParam())
@to_option
@dry_run_option
@json_option
@base64_option
@click.pass_obj
def rollback(
    settings: GlobalOptions, key: str, to_ns: int | None, dry_run: bool, as_json: bool, key_base64: bool
) -> None:
    """Write the former value of KEY as a new revision. KEY may be deleted, or a folder.

    A second rollback of a key undoes the first, or is refused if that undid a deletion.
    A folder that still has keys needs --to. No key is deleted.
    The exit code is 1 if a value is no longer kept or cannot be written; the others are still restored.
    """
    params = {"key": key_bytes(key, key_base64), "dry_run": dry_run} | (
        {} if to_ns is None else {"to_ns": to_ns}
    )
    report = RollbackReport("revision", as_json=as_json, is_dry_run=dry_run)
    with failures(), settings.client() as client:
        try:
            for outcome in filter(None, client.stream("kv.rollback", **params)):
                report.add(outcome)
        except errors.Unreachable as error:
            advice = "see `aspen status`, and then `aspen kv history`: a second rollback would undo the first"
            cause = str(error).removesuffix(": ask again")
            raise Failure(cause, advice=advice, exit_code=EXIT_UNREACHABLE, name="Unreachable") from error
    report.finish(_HISTORY)
