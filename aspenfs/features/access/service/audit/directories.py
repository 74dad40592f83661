"""Names the directories and files of the audit trails."""

from pathlib import Path
from typing import Final

from aspenfs.features.access.core.audit.names import SECRETS

DIRECTORY: Final = "audit"


def files(directory: Path) -> list[Path]:
    """Returns the audit files in `directory`, oldest first."""
    return sorted(directory.glob("*.jsonl"))


def directory_of(top: Path, trail: str) -> Path:
    """Returns the directory of one of `TRAILS`, given that of the secrets."""
    return top if trail == SECRETS else top / trail
