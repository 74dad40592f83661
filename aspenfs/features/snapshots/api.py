"""What snapshots offer to other features: the scope of an export, and the key of the schedule."""

from typing import Final

from aspenfs.features.snapshots.core import schedule
from aspenfs.features.snapshots.tree.scope import SnapshotsScope as SnapshotsScope
from aspenfs.features.snapshots.tree.tree import SnapshotsTree as SnapshotsTree

SCHEDULE_KEY: Final = schedule.KEY
