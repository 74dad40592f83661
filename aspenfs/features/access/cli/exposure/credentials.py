"""Finds what a person may hold beside secrets: exported keys, and the credentials that they have made."""

import re
import shlex
from typing import Final

from aspenfs import errors
from aspenfs.console.output import Failure
from aspenfs.features.access.cli.exposure.evidence import WRITES, Evidence, time_ns
from aspenfs.features.access.cli.exposure.findings import Exposed, Findings
from aspenfs.features.access.cli.requests import report
from aspenfs.features.access.core.audit.repeats import Record
from aspenfs.features.access.core.request import JSON

_LOOKUP: Final = "auth/token/lookup-accessor"
_EXPORT: Final = re.compile(r"(?:backup|(?:byok-)?export/(?!public-key/|certificate-chain/)[^/]+)/([^/]+).*")
_DECRYPTION: Final = ("decrypt/", "datakey/plaintext/")
_USER: Final = re.compile(r"auth/(?P<method>.+?/)users/(?P<user>[^/]+)(?P<only_password>/password)?")
_ORPHAN: Final = re.compile(r"revoke-accessor accessor=(\S+)` ends it$")  # in `service/inventory.py`


def find_exported_keys(evidence: Evidence, findings: Findings) -> None:
    """Lists the transit keys and the private keys of CAs that the person has exported.

    The trail does not record which version was exported, so each that existed at the last export counts.
    """
    exported = {}  # the time of the last export, by the key's path
    for mount, record in evidence.records_in("transit"):
        if export := _EXPORT.fullmatch(record["path"].removeprefix(mount)):
            exported[f"{mount}keys/{export[1]}"] = record["time"]
    for path, time in exported.items():
        with findings.examining(path):
            usable = evidence.read(path).get("keys", {})
            if versions := [
                f"v{number}" for number, version in usable.items() if _created_ns(version) <= time_ns(time)
            ]:
                why = f"exported at {time[:19]}Z: rotate, rewrap, and raise min_decryption_version"
                findings.unknown.append(Exposed(path, why, versions))
    for _, record in evidence.records_in("pki"):
        if record["path"].endswith("/exported"):
            why = f"it gave them a CA's private key at {record['time'][:19]}Z"
            findings.unknown.append(Exposed(record["path"], why))


def _created_ns(version: int | JSON) -> int:
    return version * 10**9 if isinstance(version, int) else time_ns(version["creation_time"])


def find_decryptions(evidence: Evidence, findings: Findings) -> None:
    """Lists the transit paths that have given the person plaintext. The trail does not record which."""
    last_times = {
        record["path"]: record["time"]
        for mount, record in evidence.records_in("transit")
        if record["path"].removeprefix(mount).startswith(_DECRYPTION)
    }
    for path, time in last_times.items():
        why = f"it gave them plaintext, last at {time[:19]}Z: replace the secrets that this key protects"
        findings.unknown.append(Exposed(path, why))


def find_batch_tokens(evidence: Evidence, findings: Findings) -> None:
    """Lists the paths at which the person has created batch tokens. Those have no accessor and no row."""
    last_times = {
        record["path"]: record["time"] for record in _creations(evidence) if "details" not in record
    }
    for path, time in last_times.items():
        why = f"they made batch tokens, last at {time[:19]}Z: an orphan among them is valid until it expires"
        findings.unknown.append(Exposed(path, why))


def _creations(evidence: Evidence) -> list[Record]:
    return [record for record in evidence.records if record["path"].startswith("auth/token/create")]


def find_orphans(evidence: Evidence, holder: JSON, findings: Findings) -> None:
    """Lists the orphan tokens that the person has created.

    `holder` is the answer of `access.show`. The trail adds the tokens that do not record their maker.
    """
    orphans = {
        accessor for entry in holder.get("inventory", ()) for accessor in _ORPHAN.findall(entry["credential"])
    }
    creations = _creations(evidence)
    for accessor in {record["details"]["accessor"] for record in creations if "details" in record} - orphans:
        with findings.examining(_LOOKUP):
            if _is_orphan(evidence, accessor):
                orphans.add(accessor)
    for accessor in orphans:
        command = f"aspen secrets write auth/token/revoke-accessor accessor={shlex.quote(accessor)}"
        reads = f"aspen identity exposed {shlex.quote(accessor)}"
        why = f"an orphan token: `{command}` ends it, and `{reads}` lists what it has read"
        findings.credentials.append(Exposed("auth/token", why))


def _is_orphan(evidence: Evidence, accessor: str) -> bool:
    try:
        return bool(evidence.read(_LOOKUP, "update", accessor=accessor).get("orphan"))
    except Failure as failure:
        if failure.name != errors.InvalidArgument.__name__:
            raise
        return False  # it has expired, or was revoked


def find_spared(holder: JSON, findings: Findings) -> None:
    """Lists the secret IDs and certificates that offboarding keeps for machines. Their maker saw them."""
    command = f"aspen identity revoke {shlex.quote(findings.name)}"
    for entry in holder.get("inventory", ()):
        if entry["relation"] == "made" and entry["kind"] in ("secret-id", "certificate"):
            why = f"{entry['credential']}: once the machines have new ones, `{command}` ends all of these"
            findings.credentials.append(Exposed(entry["kind"], why))


def find_separate_identities(holder: JSON, findings: Findings) -> None:
    """Lists the identities that have the person's address, since what those have read is left out."""
    for credential in holder.get("inventory", ()):
        if credential["kind"] == "identity":
            findings.unknown.append(Exposed("identity", credential["credential"]))


def find_passwords(evidence: Evidence, holder: JSON, findings: Findings) -> None:
    """Lists the users that the person has written, until they get another password.

    The trail does not show whether a write of the user itself has had a password, or only settings.
    """
    writes: dict[tuple[str, str], Record] = {}  # the last one, by method and user
    for record in evidence.records:
        if record["operation"] in WRITES and (user_match := _USER.fullmatch(record["path"])):
            writes[user_match["method"], user_match["user"].lower()] = record
    for (method, user), record in writes.items():
        path = f"auth/{method}users/{user}"
        with findings.examining(path):
            mount = evidence.read("sys/auth").get(method, {})
            if mount.get("type") != "userpass" or not evidence.read(path):
                continue
            alias = {"alias_mount_accessor": mount["accessor"], "alias_name": user}
            owner = evidence.read("identity/lookup/entity", "update", **alias).get("id", "")
            later = (change for change in evidence.changes if change["time"] > record["time"])
            if owner == holder.get("id") or any(
                _sets_password(change, method, user, owner) for change in later
            ):
                continue
            if not _may_have_password(evidence, method, user):  # they are only invited, or have left too
                continue
            what = "password" if record["path"] == f"{path}/password" else "password or settings"
            command = f"aspen secrets write {shlex.quote(f'{path}/password')} password"
            why = f"{what} set at {record['time'][:19]}Z: `{command}` replaces the password"
            findings.credentials.append(Exposed(path, why))


def _may_have_password(evidence: Evidence, method: str, user: str) -> bool:
    login = f"{method.removesuffix('/')}:{user}"
    held = report(evidence.settings, "access.show", name=login).result["inventory"]
    # Tokens count too, since a long list of them is cut off before the password.
    return any(
        entry["kind"] in ("password", "session", "token") for entry in held if entry["relation"] == "own"
    )


def _sets_password(record: Record, method: str, user: str, owner: str) -> bool:
    """Whether a record sets `user`'s password: by its path, or by an act of their own entity, `owner`."""
    if record["path"].lower() == f"auth/{method}users/{user}/password".lower():
        return True
    by_link = record["path"] == f"auth/{method}invitation/accept"
    by_page = record.get("act") == "account.change-password"
    return record.get("entity_id") == owner and (by_link or by_page)
