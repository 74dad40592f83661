"""The rows of continuous backups. They are in clear, so a sealed member can take the backups.

    c/backup-bucket        msgpack map, see `BackupSettings`; an operator writes it
    c/backup-bucket-run    msgpack map, see `RunRecord`; the working member writes it
    c/backup-bucket-left   msgpack map with those two maps, see `LeftTarget`; written with a change of target

They contain no credentials, which stay on each host (`chunks/bucket/logins.py`).
"""

from typing import Any, Final, NamedTuple

import msgpack

from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.state_machine.types import EQUAL, Compare, Operation, RowLookup, compare_mod_revision, put

SETTINGS_KEY: Final = b"c/backup-bucket"
RUN_KEY: Final = b"c/backup-bucket-run"
LEFT_KEY: Final = b"c/backup-bucket-left"
EVERY_S: Final = 300
EVERY_S_MAX: Final = 86_400  # expiry and the bucket's rule count in days
PERIOD_S: Final = 30 * 86_400


class BackupSettings(NamedTuple):
    """Where the backups go. The row stays when they are turned off, so that they can go on later."""

    address: BucketAddress
    owner: bytes  # the id of the only cluster that may write there; `restore` and `recover` give a new one
    mark: str  # random, also in the target's marker: identifies the prefix under any address
    period_s: int
    secret: bytes  # with the recipients, it gives the key of the parts' names
    every_s: int = EVERY_S
    is_on: bool = True
    since_s: int = 0  # when they were last turned on
    request: int = 0  # rises with each command that asks for a run now


class RunRecord(NamedTuple):
    """Which member works, and what the runs have achieved at the present target."""

    node: int = 0
    generation: int = 0  # of the last run that has begun to write; no point of this cluster has a greater one
    begun_s: int = 0  # the time of that run's point
    is_running: bool = False  # it stays set if the member dies
    request: int = 0  # the last one that a run has answered, by a point or a failure
    failure: str = ""  # "cause; remedy", until a run succeeds
    point: str = ""  # the name of the newest point
    point_s: int = 0
    complete_s: int = 0  # the time of the newest complete point
    revision: int = 0  # of the newest point
    stored_bytes: int = 0  # by its run
    lost_chunks: int = 0  # that it lacks
    recent_parts: int = 0  # see `expiry.count_recent`
    lost_objects: int = 0  # that listings have missed, until an operator or expiry ends the warning
    lost_s: int = 0  # the time of the newest point that may lack them
    may_delete: bool = True  # as far as the last expiry has found
    recent_points: int = 0  # see `expiry.count_recent_points`


class LeftTarget(NamedTuple):
    """The target before the present one, as it was left. The backups can return to it."""

    settings: BackupSettings
    record: RunRecord


def read_settings(rows: RowLookup) -> BackupSettings | None:
    row = rows.get(SETTINGS_KEY)
    if row is None:
        return None
    return settings_from(msgpack.unpackb(row.value))


def settings_from(fields: dict[str, Any]) -> BackupSettings:
    settings = BackupSettings._make(fields[name] for name in BackupSettings._fields)
    return settings._replace(address=BucketAddress(*settings.address))


def read_record(rows: RowLookup) -> RunRecord:
    row = rows.get(RUN_KEY)
    return _record_from({} if row is None else msgpack.unpackb(row.value))


def _record_from(fields: dict[str, Any]) -> RunRecord:
    return RunRecord(**{name: fields[name] for name in RunRecord._fields if name in fields})


def read_left(rows: RowLookup) -> LeftTarget | None:
    row = rows.get(LEFT_KEY)
    if row is None:
        return None
    fields = msgpack.unpackb(row.value)
    return LeftTarget(settings_from(fields["settings"]), _record_from(fields["record"]))


def saving(value: BackupSettings | RunRecord | LeftTarget) -> Operation:
    if isinstance(value, LeftTarget):
        fields = {"settings": value.settings._asdict(), "record": value.record._asdict()}
        return put(LEFT_KEY, msgpack.packb(fields))
    return put(RUN_KEY if isinstance(value, RunRecord) else SETTINGS_KEY, msgpack.packb(value._asdict()))


def unchanged(rows: RowLookup) -> list[Compare]:
    """Returns compares that hold until one of the rows changes."""
    compares = []
    for key in (SETTINGS_KEY, RUN_KEY):
        row = rows.get(key)
        compares.append(compare_mod_revision(key, EQUAL, 0 if row is None else row.mod_revision))
    return compares
