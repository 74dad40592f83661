"""Finds out whether the trail may lack a person's records, and then lists what they could have read."""

import re
from typing import Final

from aspenfs.features.access.cli.exposure.evidence import Evidence, time_ns
from aspenfs.features.access.cli.exposure.findings import Exposed, Findings
from aspenfs.features.access.cli.exposure.secrets import KEYS, has_versions
from aspenfs.features.access.core.request import JSON

_DELETED_NAMESAKE: Final = re.compile(r"the deleted entity .*?\(([0-9a-f-]{36})\)")  # in `service/holders.py`


def find_gaps(evidence: Evidence, holder: JSON, findings: Findings) -> None:
    """Adds the trail's gaps to `findings`, and if there are any, what the person could read.

    `holder` is the answer of `access.show`, whose rules are the same for a disabled person.
    """
    result = evidence.result
    findings.gaps += result["gaps"]
    findings.gaps += (f"{member} does not answer" for member in result["missing"])
    findings.notes += (note for note in result["notes"] if note not in findings.gaps)
    # A login that outlasts its entity takes over the name, and has none of the person's records.
    for id_ in _DELETED_NAMESAKE.findall("\n".join(result["notes"])):
        why = f"a deleted identity had this name: `aspen identity exposed {id_}` has its lists"
        findings.unknown.append(Exposed(f"identity/entity/id/{id_}", why))
    if holder.get("id") and (begins := result.get("looks_back_to")):
        with findings.examining("identity/lookup/entity"):
            created = evidence.read("identity/lookup/entity", "update", id=holder["id"])["creation_time"]
            if time_ns(created) < time_ns(begins):  # as in a cluster that was restored from a backup
                findings.gaps.append(f"the trail begins at {begins[:19]}Z, after their first day")
    if any(record["path"].startswith("hmac-sha256:") for record in evidence.records):
        findings.gaps.append("some of their records have paths that you may not see")
        findings.failed.append("you need list on sys/audit-records to see all paths")
    if findings.gaps and not holder:
        findings.unknown.append(Exposed("*", "the trail has gaps, and their rights are unknown"))
    elif findings.gaps:
        findings.could_read += _readable(evidence, holder)


def _readable(evidence: Evidence, holder: JSON) -> list[Exposed]:
    """Returns the paths of the rules that allow reading values. A `deny` may be newer than a read."""
    places = [KEYS]
    for top, mount in evidence.mounts.items():
        if mount["type"] == "kv":
            places.append(f"{top}data/" if has_versions(mount) else top)
        elif mount["type"] == "transit":
            places += (f"{top}export/", f"{top}backup/")
    policies: dict[str, set[str]] = {}  # by a rule's path
    for rule in (rule for credential in holder.get("credentials", ()) for rule in credential["rules"]):
        fixed = re.split(r"[*+]", rule["path"])[0]
        is_pattern = fixed != rule["path"]
        reaches = any(fixed.startswith(place) or (is_pattern and place.startswith(fixed)) for place in places)
        if reaches and {"read", "root"}.intersection(rule["capabilities"]):
            policies.setdefault(rule["path"], set()).update(rule["policies"])
    return [Exposed(path, f"policy {', '.join(sorted(names))}") for path, names in policies.items()]
