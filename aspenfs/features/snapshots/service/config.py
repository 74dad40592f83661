"""The settings of snapshots for `aspen config`."""

from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core import schedule
from aspenfs.host.setting import CLUSTER, DEFAULT, Setting
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY


async def cluster_settings(resources: Resources) -> list[Setting]:
    periods = ",".join(
        f"{name}={count}" for name, count in sorted(schedule.read(resources.store).keep.items())
    )
    command = "aspen snapshot schedule PERIOD=COUNT,..."
    is_paused = resources.store.get(PRUNING_PAUSED_KEY) is not None
    return [
        Setting("snapshots.schedule", periods or "off", CLUSTER if periods else DEFAULT, command),
        Setting("pruning.paused", is_paused, CLUSTER if is_paused else DEFAULT, "aspen pruning resume"),
    ]
