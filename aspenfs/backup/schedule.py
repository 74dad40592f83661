"""The settings and the last outcome of a host's scheduled backups, in `backup-schedule.json`.

`aspen backup schedule` writes the file, and the daemon reads it for the status and for the other members.
"""

import json
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.host import identity

FILE_NAME: Final = "backup-schedule.json"
RECIPIENTS_FILE: Final = "backup-recipients"  # in the state directory
PERIODS_S: Final = {"hour": 3600, "day": 86_400, "week": 7 * 86_400}


class BackupSchedule(NamedTuple):
    directory: str = ""
    disk: str = ""  # the mountpoint above the directory
    every: str = "day"
    at: str = "03:00"
    keep: int = 14
    recipients: str = ""  # separated by spaces; empty: those in the state directory's file
    has_timer: bool = True
    last_ns: int = 0  # when the last verified backup was finished
    failure: str = ""  # of the last run

    def is_overdue(self, now_ns: int) -> bool:
        return is_late(self.every, abs(now_ns - self.last_ns))


def is_late(every: str, age_ns: int) -> bool:
    """Returns whether a run is missing, with half a period for its duration and its retries."""
    return age_ns > 1.5e9 * PERIODS_S[every]


def read(state: Path) -> BackupSchedule | None:
    """Returns the schedule, or None if there is none. Raises InvalidArgument if the file is unusable."""
    try:
        fields = json.loads((state / FILE_NAME).read_bytes())
        found = BackupSchedule(*(fields[name] for name in BackupSchedule._fields))
        if (
            [*map(type, found)] != [*map(type, BackupSchedule())]
            or found.every not in PERIODS_S
            or found.keep < 1
        ):
            raise ValueError("a value is out of range")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as error:
        advice = "run `aspen backup schedule --off`, and set the schedule again"
        raise errors.InvalidArgument(f"{state / FILE_NAME} cannot be read ({error}): {advice}") from None
    return found


def write(state: Path, schedule: BackupSchedule) -> None:
    identity.write_file(state / FILE_NAME, json.dumps(schedule._asdict()).encode() + b"\n")
