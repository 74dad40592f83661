"""What snapshots offer to other features: the scope of an export, the key of the schedule, and a name."""

from typing import Final

from aspenfs.features.snapshots.core import history, schedule
from aspenfs.features.snapshots.tree.scope import SnapshotsScope as SnapshotsScope
from aspenfs.features.snapshots.tree.tree import SnapshotsTree as SnapshotsTree

SCHEDULE_KEY: Final = schedule.KEY
LATEST_MOMENT: Final = history.LATEST.encode()
