"""Wraps the data key of a SOPS file for each recipient, and unwraps it with the caller's identities.

With several key groups, each group gets one Shamir share of the key (`crypto/shamir.py`).
"""

from collections.abc import Callable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.crypto import shamir
from aspenfs.crypto.age import file as age
from aspenfs.crypto.age import keys as age_keys
from aspenfs.crypto.sops.metadata import Group, MasterKey, SopsMetadata
from aspenfs.seams import Entropy

DATA_KEY_BYTES: Final = 32
_SHOWN_MAX: Final = 10

Unwrap = Callable[[MasterKey], bytes | None]  # for key types that need an external program: `gpg`


def no_unwrap(key: MasterKey) -> bytes | None:
    return None


def data_key(
    metadata: SopsMetadata, identities: Sequence[age.AgeIdentity], unwrap: Unwrap = no_unwrap
) -> bytes:
    """Unwraps and returns a file's data key. Raises AccessDenied, naming its recipients, if too few groups
    unwrap.
    """
    shares = [share for group in metadata.groups if (share := _open_group(group, identities, unwrap))]
    if len(shares) < metadata.threshold:
        raise errors.AccessDenied(_access_denied_message(metadata, len(shares), len(identities)))
    key = shares[0] if len(metadata.groups) == 1 else shamir.combine(shares)
    if len(key) != DATA_KEY_BYTES:
        raise errors.InvalidArgument(
            f"sops: the data key must be {DATA_KEY_BYTES} bytes long, not {len(key)}"
        )
    return key


def _open_group(group: Group, identities: Sequence[age.AgeIdentity], unwrap: Unwrap) -> bytes | None:
    # The keys of age come first, since they need no other program.
    for key in sorted(group, key=lambda master: master.kind != "age"):
        share = _open_age(key, identities) if key.kind == "age" else unwrap(key)
        if share:
            return share
    return None


def _open_age(key: MasterKey, identities: Sequence[age.AgeIdentity]) -> bytes | None:
    try:
        return b"".join(age.decrypt([key.wrapped.encode()], identities))
    except errors.AccessDenied:
        return None
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"sops: the data key for {key}: {error}") from None


def _access_denied_message(metadata: SopsMetadata, opened: int, tried: int) -> str:
    names = [str(key) for key in metadata.master_keys]
    more = f" and {len(names) - _SHOWN_MAX} more" if len(names) > _SHOWN_MAX else ""
    who = f"it is encrypted for {', '.join(name[:80] for name in names[:_SHOWN_MAX])}{more}"
    if len(metadata.groups) > 1:
        return (
            f"only {opened} of {len(metadata.groups)} key groups could be decrypted, and "
            f"{metadata.threshold} are needed; {who}"
        )
    had = "no identity was found" if not tried else f"none of the {tried} identities can decrypt it"
    return f"{had}; {who}"


def wrap_data_key(metadata: SopsMetadata, key: bytes, entropy: Entropy) -> Sequence[Group]:
    """Returns the key groups with `key`, or the group's share, wrapped for each recipient.

    Raises NotSupported for a recipient that is not an age key.
    """
    if len(metadata.groups) == 1:
        shares = [key]
    else:
        shares = shamir.split(key, len(metadata.groups), metadata.threshold, entropy)
    return [
        [_wrap(master, share, entropy) for master in group]
        for group, share in zip(metadata.groups, shares, strict=True)
    ]


def _wrap(master: MasterKey, share: bytes, entropy: Entropy) -> MasterKey:
    if master.kind != "age":
        raise errors.NotSupported(f"{master}: new keys can be wrapped for age recipients only")
    recipient = age_keys.recipient(master.recipient.strip())
    armored = b"".join(age.encrypt([share], [recipient], entropy, armored=True)).decode()
    return MasterKey("age", {"recipient": str(recipient), "enc": armored})
