"""The settings of snapshots and of the history of files for `aspen config`."""

from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core import history, schedule
from aspenfs.monitoring.setting import CLUSTER, DEFAULT, Setting
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY


async def cluster_settings(resources: Resources) -> list[Setting]:
    periods = ",".join(
        f"{name}={count}" for name, count in sorted(schedule.read(resources.store).keep.items())
    )
    command = "aspen snapshot schedule PERIOD=COUNT,..."
    is_paused = resources.store.get(PRUNING_PAUSED_KEY) is not None
    keep_s, budget_bytes = history.read_settings(resources.store)
    budget_source = CLUSTER if budget_bytes else DEFAULT
    return [
        Setting("files.keep_s", keep_s, CLUSTER, "aspen files keep TIME"),
        Setting("files.budget_bytes", budget_bytes, budget_source, "aspen files keep --budget SIZE"),
        Setting("snapshots.schedule", periods or "off", CLUSTER if periods else DEFAULT, command),
        Setting("pruning.paused", is_paused, CLUSTER if is_paused else DEFAULT, "aspen pruning pause|resume"),
    ]
