"""`aspen secrets rollback`: brings back the former value of a secret, or the secrets of a folder."""

import os
import re
from collections.abc import Coroutine
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, failures
from aspenfs.console.rollback import (
    RollbackReport,
    deleted_option,
    dry_run_option,
    parse_span,
    require_one_target,
    to_option,
)
from aspenfs.features.access.cli.requests import ask
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.secrets.cli.completion import SecretPath
from aspenfs.features.secrets.cli.kv import Secret
from aspenfs.features.secrets.core.kv.rollback import SecretRollback
from aspenfs.stored.rollback import Outcome, Span
from aspenfs.stored.undo_commands import command_line

# By name, the errors that concern only one secret. `SecretRollback` gets them as these classes.
_OF_ONE_SECRET: Final = {
    kind.__name__: kind for kind in (errors.NotFound, errors.AccessDenied, errors.InvalidArgument)
}


@click.command(
    epilog="""\b
Examples:
  aspen secrets rollback secret/app/db                    undo the last write or removal
  aspen secrets rollback secret/app/                      undo `rm -r`
  aspen secrets rollback secret/app/ --to 14:30 --dry-run
  aspen secrets rollback secret/app/db --version 3
  aspen secrets rollback secret/app/db --undo 4           unless it has changed again
"""
)
@click.argument("path", type=SecretPath())
@to_option
@click.option(
    "--version", type=click.IntRange(1), metavar="N", help="Roll a single secret back to this version."
)
@click.option(
    "--undo",
    metavar="FIRST[-LAST][@NS]",
    help="Undo these versions, unless the value has changed since. "
    "NS is the time of the last version, in nanoseconds.",
)
@click.option(
    "--undo-removal",
    metavar="NS[-NS]",
    help="Undo the deletions made at this time, unless there was a later change. "
    "`aspen changes --undo` prints the argument.",
)
@click.option(
    "--undo-move",
    type=(SecretPath(), str),
    metavar="TARGET VERSION@NS",
    help="Copy back the value that `mv` turned into this version of TARGET. "
    "`aspen changes --undo` prints the argument.",
)
@deleted_option
@dry_run_option
@json_option
@click.pass_obj
def rollback(
    settings: GlobalOptions,
    *,
    path: str,
    to_ns: int | None,
    dry_run: bool,
    as_json: bool,
    version: int | None = None,
    undo: str | None = None,
    undo_removal: str | None = None,
    deleted: bool = False,
    undo_move: tuple[str, str] | None = None,
) -> None:
    """Write the former value of the secret at PATH as a new version. PATH may be removed, or a folder.

    A second rollback of a secret undoes the first, or is refused if that undid a removal.

    A folder that still has secrets needs an option. Only --undo deletes a secret, if the change created it.
    After a removal you need the right to undelete; --dry-run checks only the right to read.
    The exit code is 1 if a value is no longer kept or cannot be written; the others are still restored.
    """
    require_one_target(
        {
            "--to": to_ns,
            "--version": version,
            "--undo": undo,
            "--undo-removal": undo_removal,
            "--undo-move": undo_move,
            "--deleted": deleted or None,
        }
    )
    if path.endswith("/") and (version or undo or undo_move):
        raise click.UsageError("cannot roll a folder back by version: name one secret, or use --to")
    secret = Secret.at(settings, path)
    secret.require_versions()
    report = RollbackReport("version", as_json=as_json, is_dry_run=dry_run)

    async def request(operation: SecretsOperation, api_path: str, data: JSON) -> Any:
        try:
            return ask(
                settings,
                operation.value,
                api_path,
                data,
                missing=f"{path}: no such secret or folder, and no history of one",
            )["data"]
        except Failure as failure:
            if failure.name in _OF_ONE_SECRET:
                raise _OF_ONE_SECRET[failure.name](failure.message).because(failure.reason) from None
            if report.has_restored:
                finish = command_line("aspen secrets rollback --deleted", os.fsencode(path))
                rest = "repeat this command" if to_ns is not None else f"run {finish}"
                failure.advice += f"\naspen: the rollback is incomplete. For the rest, {rest}"
            raise

    async def show(outcome: Outcome) -> None:
        report.add(outcome._asdict())

    name = secret.name + ("/" if path.endswith("/") else "")
    job = SecretRollback(request, secret.mount, name, to_ns=to_ns, is_dry_run=dry_run)

    async def run() -> None:
        if version is not None:
            await show(await job.to(version))
        elif undo is not None:
            await show(await job.undo_write(*_parse_undo(undo)))
        elif undo_removal is not None:
            await job.undo_removal(Span(*parse_span(undo_removal, "--undo-removal")), show)
        elif undo_move is not None:
            await show(await job.undo_move(*_parse_move(secret.mount, *undo_move)))
        elif deleted:
            await job.undelete_all(show)
        else:
            await job.run(show)

    with failures():
        try:
            _run_without_loop(run())
        except errors.NotFound as error:
            changes = command_line(
                "aspen changes --undo --since 30d", os.fsencode(f"secrets/{path.strip('/')}")
            )
            advice = f"if it was renamed, this command shows its new path: {changes}"
            raise Failure(str(error), advice=advice, name="NotFound", reason=error.reason) from error
        finally:
            report.name_discarded()
    report.finish("`aspen secrets history PATH` lists the versions of a secret")


def _run_without_loop(steps: Coroutine[None, None, None]) -> None:
    """Runs a coroutine whose calls all block instead of suspending it. The portable `aspen` has no trio."""
    try:
        steps.send(None)
    except StopIteration:
        return
    raise AssertionError("the coroutine was suspended, but no event loop is running")


def _parse_move(mount: str, target: str, version: str) -> tuple[str, int, int]:
    """Returns the target's name within the mount, and the number and time of its version."""
    name = target.strip("/").removeprefix(f"{mount}/")
    if name == target.strip("/"):
        raise click.BadParameter(f"TARGET must be in the same mount, {mount}/", param_hint="--undo-move")
    numbers = re.fullmatch(r"(\d{1,19})@(\d{1,19})", version, re.ASCII)
    if numbers is None:
        raise click.BadParameter(
            f"{version!r} must have the form VERSION@NS, as printed by `aspen changes --undo`",
            param_hint="--undo-move",
        )
    return name, int(numbers[1]), int(numbers[2])


def _parse_undo(text: str) -> tuple[Span, int | None]:
    versions, has_time, time_ns = text.partition("@")
    created_ns = parse_span(time_ns, "--undo")[0] if has_time else None
    return Span(*parse_span(versions, "--undo")), created_ns
