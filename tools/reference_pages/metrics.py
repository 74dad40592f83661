"""The page of metrics, from their HELP texts, grouped by the comments between those."""

import inspect
import re
from collections.abc import Iterator

from aspenfs.daemon.status import metric_help
from aspenfs.daemon.status.metrics import SUCCESSORS
from tools.reference_pages.markdown import escaped, prose, table

_LABELS = {  # by the beginning of a name; the last one that fits
    "build_info": "{release}",
    "client_": "{tree,operation}",
    "client_request_duration": "{tree}",
    "cluster_hook_": "{hook}",
    "condition": "{name,member,severity}",
    "control_errors": "{method}",
    "control_request": "{method}",
    "etcd_": "{method}",
    "fuse_": "{tree,operation}",
    "fuse_request_duration": "{tree}",
    "http_": "{address}",
    "http_request_duration": "{api}",
    "http_responses": "{api,code}",
    "member_info": "{member}",
    "secrets_certificate_": "{id,uid}",
    "ssh_": "{command}",
    "task_": "{task}",
    "topics_group_": "{topic,group}",
    "topics_topic_": "{topic}",
    "warning_muted": "{name}",
}
_NOTES = {
    "the node": "A mount with `nokeeper` has neither `aspen_takeovers` nor `aspen_crashes`.",
    "requests and their latency": """A series appears with its first request, and is not in
        `aspen status --json`. The buckets range from 25 µs to 10 s. The label `tree` is a directory at the
        top of the mount, or `/`, and `api` is `vault`, `git`, `api` or `pages`. A read that waits for an
        event or a message counts with that wait.""",
    "the object store": "Only a cluster with an [object store](../object-store.md) has these metrics.",
    "secrets and the forge": "A sealed node reports no unrenewed certificates.",
    "topics": """Every member reports the same values, so aggregate them with `max without (instance)`. The
        series with labels are not in `aspen status --json`.""",
    "events and hooks": """Every member reports the same values for a hook. While no node runs a hook, it has
        no standbys, and any change counts towards its lag, even one that it would not match.

        A member checks whether it could be a standby when the hook changes, when the member is sealed or
        unsealed, every five minutes, and 15 seconds after a refusal. For a webhook or a forward, the check
        reads the hook's secret, so it appears in the audit trail.""",
    "client mounts": """Each member counts its own clients. A client serves no metrics, but has its figures in
        `aspen status --json`.""",
    "the control socket and HTTP": "The label `address` is `unix` or `tcp`. See also [limits](limits.md).",
}


def blocks() -> Iterator[str]:
    yield "# Metrics"
    yield prose("""Each member shows these metrics in the file `cluster/metrics`, and can
        [serve them to Prometheus](../monitoring.md). Labels are shown in braces.

        A metric whose name ends in `_total` is a counter, one in `_duration_seconds` is a histogram, and the
        others are gauges. The counters of topics
        and hooks are stored in the cluster; all others start at 0 with the daemon. Ages compare the wall
        clocks of two nodes, so they include any clock skew.""")
    notes = dict(_NOTES)
    for section in inspect.getsource(metric_help).split("# --- ")[1:]:
        title = section.partition(" ---")[0]
        yield f"## {title[0].upper()}{title[1:]}"
        yield prose(notes.pop(title, ""))
        yield table(("metric", "meaning"), map(_row, re.findall(r'^ +"(\w+)":', section, re.MULTILINE)))
    assert not notes, f"metric_help.py no longer has the sections {list(notes)}"
    yield "## Former names"
    yield prose("""These names from earlier releases break the conventions of Prometheus, or are misleading.
        They are still served, so `promtool check metrics` reports some. Use their successors in new
        dashboards.""")
    rows = (
        (f"`aspen_{old}`", f"`aspen_{new}`" + (f" × {divisor:,}" if divisor > 1 else ""))
        for old, (new, divisor) in SUCCESSORS.items()
    )
    yield table(("former name", "equals"), rows)


def _row(name: str) -> tuple[str, str]:
    *_, labels = "", *(labels for prefix, labels in _LABELS.items() if name.startswith(prefix))
    return f"`aspen_{name}{labels}`", escaped(metric_help.HELP[name])
