"""An *inquiry*: a request of `aspen access` or `aspen audit search` with its caller, by socket or by HTTP."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.control.keepalive import with_keepalive
from aspenfs.features.access.core.audit.acts import by_process
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore


class Inquiry(NamedTuple):
    """One request for a report. `item` sends one item of the answer.

    `caller` is for audit records. `rights` returns the caller with its policies, and raises Sealed.
    `is_operator` means that the caller is root on this host, or the daemon's user.
    """

    params: JSON
    item: Callable[[Any], Awaitable[None]]
    caller: Subject
    rights: Callable[[], Awaitable[Subject]]
    is_operator: bool = False


def require_auditor(subject: Subject, path: str) -> None:
    """Raises AccessDenied unless the policies allow `read` and `sudo` on `path`."""
    if not decide(subject, SecretsOperation.READ, path, sudo=True).is_allowed:
        raise errors.AccessDenied(f"permission denied: no policy allows read and sudo on {path}")


Report = Callable[[Inquiry], Awaitable[Any]]


def report_commands(core: AccessCore, reports: Mapping[str, Report]) -> dict[str, Command]:
    """Returns the methods for the control socket and for the users' socket."""

    def command(report: Report) -> Command:
        async def handle(call: Call) -> Any:
            caller = by_process(core.local.subject(call.uid, call.gid), call.pid)
            rights, is_operator = lambda: core.user_subject(call.uid, call.gid), call.uid in (0, core.owner)
            return await report(Inquiry(call.params, call.item, caller, rights, is_operator))

        return Command(with_keepalive(handle), for_users=with_keepalive(handle))

    return {name: command(report) for name, report in reports.items()}
