"""`aspen secrets rollback`: brings back the former value of a secret, or the secrets of a folder."""

from typing import Any, Final

import click
import trio

from aspenfs import errors
from aspenfs.access.cli.requests import ask
from aspenfs.access.core.request import JSON, SecretsOperation
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, failures
from aspenfs.console.rollback import RollbackReport, dry_run_option, to_option
from aspenfs.features.secrets.cli.completion import SecretPath
from aspenfs.features.secrets.cli.kv import Secret
from aspenfs.features.secrets.core.kv.rollback import SecretRollback
from aspenfs.stored.rollback import Outcome

_OF_ONE_SECRET: Final = {
    one.__name__: one for one in (errors.NotFound, errors.AccessDenied, errors.InvalidArgument)
}


@click.command(
    epilog="""\b
Examples:
  aspen secrets rollback secret/app/db                    undo the last write or removal
  aspen secrets rollback secret/app/                      undo `rm -r`
  aspen secrets rollback secret/app/ --to 14:30 --dry-run
"""
)
@click.argument("path", type=SecretPath())
@to_option
@dry_run_option
@json_option
@click.pass_obj
def rollback(settings: GlobalOptions, path: str, to_ns: int | None, dry_run: bool, as_json: bool) -> None:
    """Write the former value of the secret at PATH as a new version. PATH may be removed, or a folder.

    A second rollback of a secret undoes the first, or is refused if that undid a removal.
    For a certain version, give --to its time from `aspen secrets history`.

    A folder that still has secrets needs --to. No secret is deleted.
    After a removal you need the right to undelete; --dry-run checks only the right to read.
    The exit code is 1 if a value is no longer kept or cannot be written; the others are still restored.
    """
    secret = Secret.at(settings, path)
    secret.require_versions()
    report = RollbackReport("version", as_json=as_json, is_dry_run=dry_run)

    async def request(operation: SecretsOperation, api_path: str, data: JSON) -> Any:
        try:
            return ask(settings, operation.value, api_path, data)["data"]
        except Failure as failure:
            if failure.name in _OF_ONE_SECRET:
                raise _OF_ONE_SECRET[failure.name](failure.message) from None
            raise

    async def show(outcome: Outcome) -> None:
        report.add(outcome._asdict())

    name = secret.name + "/" * path.endswith("/")
    with failures():
        trio.run(SecretRollback(request, secret.mount, name, to_ns=to_ns, is_dry_run=dry_run).run, show)
    report.finish("`aspen secrets history PATH` lists the versions of a secret")
