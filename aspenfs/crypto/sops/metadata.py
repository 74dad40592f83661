"""The `sops` section of a file: the wrapped data keys, the MAC, and the rule that selects the encrypted
values.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.crypto.sops.selection import RULES, EncryptionRule

VERSION: Final = "3.11.0"  # of the format, as `sops` numbers it
KEYS_MAX: Final = 1000
# kind of master key -> the fields that name it
KINDS: Final[Mapping[str, Sequence[str]]] = {
    "kms": ("arn",),
    "gcp_kms": ("resource_id",),
    "hckms": ("key_id",),
    "azure_kv": ("vault_url", "name"),
    "hc_vault": ("vault_address", "engine_path", "key_name"),
    "age": ("recipient",),
    "pgp": ("fp",),
}


@dataclass(frozen=True, slots=True)
class MasterKey:
    """The data key, or a group's share of it, wrapped for one recipient. `fields` is the whole entry from the
    file.
    """

    kind: str
    fields: Mapping[str, Any]

    @property
    def recipient(self) -> str:
        return " ".join(str(self.fields.get(name, "?")) for name in KINDS[self.kind])

    @property
    def wrapped(self) -> str:
        return str(self.fields.get("enc", ""))

    def __str__(self) -> str:
        return self.recipient if self.kind == "age" else f"{self.kind} {self.recipient}"


Group = Sequence[MasterKey]


@dataclass(frozen=True, slots=True)
class SopsMetadata:
    """The parsed `sops` section. `threshold` is the number of key groups needed to decrypt; `mac` is '' if
    absent.
    """

    groups: Sequence[Group]
    threshold: int
    selection: EncryptionRule
    mac: str = ""
    modified: str = ""
    version: str = VERSION

    @classmethod
    def of(cls, data: Mapping[str, Any]) -> SopsMetadata:
        """Parses the `sops` section of a file. Raises InvalidArgument, naming the invalid field."""
        groups = [_group(data, "sops")] if any(data.get(kind) for kind in KINDS) else []
        if not groups:
            listed = _list(data, "key_groups", "sops")
            groups = [_group(group, f"sops.key_groups.{at}") for at, group in enumerate(listed)]
        if not any(groups):
            raise errors.InvalidArgument(
                "sops: the metadata lists no master keys, so the file cannot be decrypted"
            )
        if sum(map(len, groups)) > KEYS_MAX:
            raise errors.InvalidArgument(f"sops: at most {KEYS_MAX} master keys are allowed")
        threshold = _whole(data.get("shamir_threshold")) or len(groups)
        if not min(len(groups), 2) <= threshold <= len(groups):
            raise errors.InvalidArgument(
                f"sops.shamir_threshold: {threshold} is not a valid threshold for {len(groups)} key groups"
            )
        # _TEXTS gives `mac`, `modified` and `version`, in that order.
        return cls(groups, threshold, EncryptionRule.of(data), *(_text(data, name) for name in _TEXTS))

    def signed(self, mac: str, modified: str) -> SopsMetadata:
        return replace(self, mac=mac, modified=modified)

    def mapping(self) -> dict[str, Any]:
        """Returns the metadata as the mapping that is written to a file."""
        if len(self.groups) == 1:
            keys: dict[str, Any] = _listed(self.groups[0])
        else:
            keys = {"shamir_threshold": self.threshold, "key_groups": list(map(_listed, self.groups))}
        pgp = {"pgp": keys.pop("pgp")} if "pgp" in keys else {}  # the order of `sops`, to keep diffs small
        signature = {"lastmodified": self.modified, "mac": self.mac}
        return keys | signature | pgp | self.selection.metadata() | {"version": self.version}

    @property
    def master_keys(self) -> Sequence[MasterKey]:
        return [key for group in self.groups for key in group]


_TEXTS: Final = ("mac", "lastmodified", "version")
FIELDS: Final = frozenset((*KINDS, *RULES, *_TEXTS, "key_groups", "shamir_threshold", "mac_only_encrypted"))


def _listed(group: Group) -> dict[str, Any]:
    kinds = dict.fromkeys(key.kind for key in group)
    return {kind: [dict(key.fields) for key in group if key.kind == kind] for kind in kinds}


def _group(data: Any, where: str) -> Group:
    if not isinstance(data, Mapping):
        raise errors.InvalidArgument(f"{where}: must be a mapping")
    keys = []
    for kind in KINDS:
        for fields in _list(data, kind, where):
            if not isinstance(fields, Mapping):
                raise errors.InvalidArgument(f"{where}.{kind}: must be a list of mappings")
            keys.append(MasterKey(kind, fields))
    return keys


def _list(data: Mapping[str, Any], name: str, where: str) -> Sequence[Any]:
    value = data.get(name) or []
    if not isinstance(value, list):
        raise errors.InvalidArgument(f"{where}.{name}: must be a list")
    return value


def _text(data: Mapping[str, Any], name: str) -> str:
    value = data.get(name)
    if value is not None and not isinstance(value, str):
        raise errors.InvalidArgument(f"sops.{name}: must be a string")
    return value or ""


def _whole(value: Any) -> int:
    """Parses `shamir_threshold`, which is a string in dotenv and INI, and a number in JSON and YAML."""
    try:
        return int(value or 0)
    except TypeError, ValueError, OverflowError:
        raise errors.InvalidArgument("sops.shamir_threshold: must be an integer") from None
