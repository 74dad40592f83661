"""Records the use of repositories in the audit trail, alike for paths, HTTP, SSH and sockets."""

from collections.abc import Iterable
from contextlib import AbstractContextManager

from aspenfs.features.access.core.audit.acts import by_process, recorded
from aspenfs.features.access.core.audit.names import ACTIVITY
from aspenfs.features.access.core.decision import Act, Decision
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.forge.core.names import printable_ref
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.scopes import PATH


def record_read(
    name: str, who: Principal, error: type[Exception] | None = None, *, act: str = "git.read", pid: int = 0
) -> None:
    """Records that a user has read the repository `name`, or was refused with `error`."""
    subject = by_process(who.subject, pid) if pid else who.subject
    done = Act(ACTIVITY, act, error=error.__name__ if error else "")
    Decision(error is None, subject, SecretsOperation.READ, f"{PATH}/{name}", act=done).record()


def recorded_push(
    name: str,
    who: Principal,
    changes: Iterable[RefChange] = (),
    *,
    act: str = "git.push",
    if_failed: bool = False,
) -> AbstractContextManager[None]:
    """Records the enclosed change of the repository `name`, like `recorded`."""
    refs = [[part and printable_ref(part) for part in change] for change in changes]
    done = Act(ACTIVITY, act, {"refs": refs} if refs else {})
    return recorded(who.subject, f"{PATH}/{name}", done, if_failed=if_failed)
