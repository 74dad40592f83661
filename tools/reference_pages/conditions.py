"""The page of conditions, grouped by the comments between their declarations."""

import inspect
import re
from collections.abc import Iterator

from aspenfs.host.loop import recurring
from aspenfs.monitoring import conditions
from tools.reference_pages.markdown import escaped, prose, table


def blocks() -> Iterator[str]:
    yield "# Conditions"
    yield prose(f"""Each member [reports](../monitoring.md#check-health) the conditions of all members that it
        reaches, normally within five seconds. A client reports its own. Only `aspen status` on the host
        itself finds `daemon_unreachable` and `mount_failed`.

        A condition has the fields `name`, `member` (null for the whole cluster), `severity`, `since`,
        `cause`, `advice` and [`muted`](../monitoring.md#mute-a-warning).
        `since` is when a running daemon first detected the condition.

        A cause may name a file, repository, topic, hook or account. In that case `cluster/` and the events
        show only the general meaning below. `aspen status` shows the details, and so does the cluster's page
        if you may read the repository of a mirror, or otherwise the path `{conditions.HOST}`.""")
    for section in inspect.getsource(conditions).split("# --- ")[1:]:
        yield f"## {section.partition(' ---')[0].capitalize()}"
        kinds = [getattr(conditions, name) for name in re.findall(r"^([A-Z_]+)\b", section, re.MULTILINE)]
        rows = ((f"`{one.name}`", one.severity, escaped(one.summary)) for one in kinds)
        yield table(("name", "severity", "meaning"), rows)
    yield "## Recurring tasks"
    yield prose(f"""`aspen status --verbose` shows the last success and the failure of each task that this
        daemon has run. A failure that has no condition of its own raises `task_failing`, and so does a run
        of more than {recurring.RUN_S_MAX / 60:g} minutes. A conflict or a lack
        of space must first recur for {recurring.PATIENCE_S:g} seconds.""")
    tasks = (one for one in vars(recurring).values() if isinstance(one, recurring.RecurringTask))
    yield table(("task", "what it does"), ((f"`{one.name}`", one.summary) for one in tasks))
