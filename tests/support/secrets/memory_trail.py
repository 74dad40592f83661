"""An audit trail in memory, and a core that writes to it."""

from aspenfs import errors
from aspenfs.features.access.core.audit.records import AuditRecord
from tests.support.secrets.cores import Secrets


class Trail:
    """`Audit` in memory. `is_full`: there is no room."""

    place = "/audit"

    def __init__(self) -> None:
        self.records: list[AuditRecord] = []
        self.is_full = False

    def check_room(self) -> None:
        if self.is_full:
            raise errors.NoSpace("the audit trail is full")

    def write(self, access: AuditRecord) -> None:
        self.records.append(access)

    def take(self) -> list[tuple[str, str, int]]:
        """Operation, result and version of what is new."""
        new, self.records = self.records, []
        return [(one.operation, one.result, one.version) for one in new]


async def audited() -> tuple[Secrets, Trail]:
    secrets, trail = Secrets(), Trail()
    secrets.core.audit = trail
    await secrets.init()
    return secrets, trail
