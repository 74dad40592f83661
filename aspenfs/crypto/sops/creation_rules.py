"""The creation rules of a `.sops.yaml`, which select a new file's recipients and the values to encrypt."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.crypto.age import keys as age_keys
from aspenfs.crypto.sops import formats
from aspenfs.crypto.sops.metadata import KINDS, Group, MasterKey, SopsMetadata
from aspenfs.crypto.sops.selection import EncryptionRule, matches

FILE: Final = ".sops.yaml"
# The fields of a rule that name other recipients than those of age.
_OTHERS: Final = frozenset((*KINDS, "gcp_kms", "azure_keyvault", "hc_vault_transit_uri", "hckms")) - {"age"}


def for_file(path: str, rules: bytes, groups: Sequence[Group] = ()) -> SopsMetadata:
    """Returns the metadata for a new file, from the first rule whose `path_regex` matches `path`.

    `path` is relative to the folder of the `.sops.yaml`, and `groups` override the rule's recipients. Raises
    NotFound if no rule matches, or InvalidArgument with the number of an invalid rule.
    """
    sheet = formats.read_encrypted("yaml", rules)
    listed = formats.data(sheet, [slot.value for slot in sheet.slots]).get("creation_rules") or []
    # Anything but a list becomes one invalid rule, for the error below.
    for number, rule in enumerate(listed if isinstance(listed, list) else [None], 1):
        if not isinstance(rule, Mapping):
            raise errors.InvalidArgument(f"creation_rules: rule {number} must be a mapping")
        pattern = str(rule.get("path_regex") or rule.get("filename_regex") or "")
        if not pattern or matches("path_regex", pattern, path):
            try:
                return metadata(groups, EncryptionRule.of(rule)) if groups else _metadata(rule)
            except (errors.InvalidArgument, errors.NotSupported) as error:
                raise type(error)(f"creation_rules: rule {number}: {error}") from None
    raise errors.NotFound(f"no creation rule matches {path}")


def _metadata(rule: Mapping[str, Any]) -> SopsMetadata:
    listed = rule.get("key_groups") or [rule]
    if not isinstance(listed, list) or not all(isinstance(group, Mapping) for group in listed):
        raise errors.InvalidArgument("key_groups: must be a list of mappings")
    return metadata(
        [_group(group) for group in listed], EncryptionRule.of(rule), rule.get("shamir_threshold")
    )


def metadata(groups: Sequence[Group], selection: EncryptionRule, threshold: Any = None) -> SopsMetadata:
    """Returns the metadata for a new file. Raises InvalidArgument for an empty key group or an invalid
    threshold.
    """
    if not groups or not all(groups):
        raise errors.InvalidArgument("no recipients were given")
    needed = len(groups) if len(groups) == 1 or not threshold else threshold
    if not isinstance(needed, int) or not min(len(groups), 2) <= needed <= len(groups):
        raise errors.InvalidArgument(
            f"shamir_threshold: must be between 2 and {len(groups)}, the number of groups"
        )
    return SopsMetadata(groups, needed, selection)


def _group(data: Mapping[str, Any]) -> Group:
    others = sorted(_OTHERS & {name for name, value in data.items() if value})
    if others:
        raise errors.NotSupported(f"{', '.join(others)}: new files can be encrypted for age recipients only")
    return age_group(data.get("age") or "")


def age_group(recipients: Any) -> Group:
    """Builds a key group from age recipients, given as a list or as a comma-separated string."""
    text = "\n".join(map(str, recipients)) if isinstance(recipients, list) else str(recipients)
    return [MasterKey("age", {"recipient": str(key)}) for key in age_keys.read_recipients(text)]
