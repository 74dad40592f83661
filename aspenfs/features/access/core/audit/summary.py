"""The columns in which `aspen audit search` and the web page show a record."""

import json
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from aspenfs.features.access.core.audit.names import EXPIRY_ACT

# Any other text is quoted, so that a caller's text cannot pass for a further field or item.
_PLAIN_WORD: Final = re.compile(r"[\w@%+*:./-]+", re.ASCII)


class RecordSummary(NamedTuple):
    time: str
    member: str
    who: str
    act: str
    path: str
    result: str
    details: str


def summary(
    record: Mapping[str, Any],
    known_as: Mapping[str, str],
    account: str = "",
    login: str = "",
    words: str = "",
) -> RecordSummary:
    """Returns the texts for a record that a search has found. They are not escaped.

    `account` and `login` are the names of the record's uid and login uid, if those are known. `words`
    take the place of its details and its reason.
    """
    names = (record.get(field) for field in ("entity", "holder", "client", "token"))
    unnamed = "anonymous" if record["uid"] is None else f"uid {record['uid']}"
    who = next(filter(None, names), account or unnamed)
    who = known_as.get(record.get("entity", ""), who)
    if record.get("act") == EXPIRY_ACT:  # the daemon has recorded it under its own uid
        who = "expiry"
    if record.get("login_uid", record["uid"]) != record["uid"]:  # as behind sudo
        who += f" (login {login})" if login else f" (login uid {record['login_uid']})"
    details = details_text(record["details"]) if "details" in record else record.get("reason", "")
    details = words or details
    if "count" in record:
        details = f"{record['count']:,} times since {record['first_time'][:19]}Z {details}".rstrip()
    return RecordSummary(
        record["time"][:19] + "Z",
        record["member"] or "-",  # a node that has always been alone has no name in the log
        who + (f" from {record['remote']}" if record["remote"] else ""),
        record.get("act", record["operation"]),
        record["path"],
        record["result"],
        details,
    )


def details_text(details: Mapping[str, Any]) -> str:
    """Returns a record's details for people to read, such as `name=team/app writers=[ann, bob]`."""
    return " ".join(f"{value_text(name)}={value_text(value)}" for name, value in details.items())


def value_text(value: object) -> str:
    """Returns one value of a record's details, quoted unless it is a plain word."""
    if isinstance(value, dict):
        return f"({details_text(value)})"
    if isinstance(value, list):
        return f"[{', '.join(map(value_text, value))}]"
    if isinstance(value, str) and _PLAIN_WORD.fullmatch(value):
        return value
    return json.dumps(value, ensure_ascii=False)


def looks_back(result: Mapping[str, Any]) -> str:
    """Returns the sentence that says how far back a search has looked, or nothing if that is unknown."""
    time = result.get("looks_back_to", "")[:19].replace("T", " ")
    return time and f"this looks back to {time} UTC"
