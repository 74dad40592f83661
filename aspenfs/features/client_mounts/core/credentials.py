"""The credentials of a client: all that it needs to find a member, to recognise it, and to be admitted.

They are one word (`formats/pasted_text.py`), which holds a msgpack array of the fields. It has no key of the
cluster, but its token is a secret. A *public line* has neither a token nor a client's name: its client logs
in. How it does so is never a part of the word, since a pasted word must not name a file or a command.
"""

import hashlib
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.formats import pasted_text
from aspenfs.formats.text import decode_text

PREFIX: Final = "aspenclient1-"
ADDRESSES_MAX: Final = 16  # a client remembers this many addresses of members
SAVED: Final = "saved"  # a `ClientLogin` with this method uses the token of `aspen login`
_WORD_FIELDS: Final = 7  # the word has all fields but `login`


class ClientLogin(NamedTuple):
    """How a client gets its token. `source` has the fields of a `ProofSource`, and `certificate` the paths of
    a chain and its key; either may be empty.

    With the method SAVED, `path` is the address of the login, and `source` names the file that has it.
    """

    method: str
    path: str
    role: str
    source: tuple[str, ...]
    certificate: tuple[str, ...]

    def __repr__(self) -> str:
        if self.method == SAVED:
            return self.path
        return f"auth/{self.path}" + (f" as {self.role}" if self.role and self.method != "approle" else "")


class ClientCredentials(NamedTuple):
    """`fingerprints` are those of the cluster's CAs. With `is_pinned`, the client tries the `addresses` in
    their order and learns no others.
    """

    cluster: str
    export: str
    client: str
    token: str
    addresses: tuple[str, ...]
    fingerprints: tuple[bytes, ...]
    is_pinned: bool = False
    login: ClientLogin | None = None

    def __repr__(self) -> str:
        return f"<credentials of {self.client}>"

    def encode(self) -> str:
        return pasted_text.encode(PREFIX, msgpack.packb(self[:_WORD_FIELDS]))

    @property
    def uses_saved_login(self) -> bool:
        return self.login is not None and self.login.method == SAVED

    def is_same_client(self, other: ClientCredentials) -> bool:
        return (self.cluster, self.export, self.client) == (other.cluster, other.export, other.client)

    def with_contact(self, addresses: Iterable[str], authorities: Iterable[bytes]) -> ClientCredentials:
        """Returns the credentials with the addresses and the certificates of CAs that a member has sent."""
        learned = self._replace(fingerprints=tuple(map(fingerprint, authorities)))
        return learned if self.is_pinned else learned._replace(addresses=tuple(sorted(set(addresses))))

    def outdated_by(self, current: ClientCredentials) -> str:
        """Returns why this line may soon find no member, or "". `current` is its `with_contact`."""
        if set(self.fingerprints).isdisjoint(current.fingerprints):
            return "the cluster's CA was rotated"
        is_sample = len(current.addresses) >= ADDRESSES_MAX  # a large cluster sends only some addresses
        gone = [address for address in self.addresses if address not in current.addresses]
        return f"no member has the address {gone[0]} any more" if gone and not is_sample else ""

    @property
    def renewal_command(self) -> str:
        """The command that prints a new line for this client."""
        if self.client:
            return f"aspen client rotate {self.client} --overlap 7d"
        return f"aspen export line {self.export}"


def fingerprint(certificate: bytes) -> bytes:
    """Returns the SHA-256 of a certificate in DER."""
    return hashlib.sha256(certificate).digest()


def decode(saved: bytes) -> ClientCredentials:
    """Finds the credentials in a file or in pasted text. Raises InvalidArgument."""
    text = decode_text(saved)
    try:
        packed = pasted_text.find(PREFIX, text)
        if packed is None:
            raise errors.InvalidArgument(
                f"invalid client credentials, which must begin with {PREFIX}: `aspen export create` and "
                "`aspen client add` on a member print them; a join ticket is for `aspen join`"
            )
        match msgpack.unpackb(packed, use_list=False):
            case (str(), str(), str(), str(), tuple(addresses), tuple(fingerprints), bool(), *_) as fields:
                if set(map(type, addresses)) == {str} and set(map(type, fingerprints)) == {bytes}:
                    return ClientCredentials(*fields[:_WORD_FIELDS])
    except ValueError, msgpack.exceptions.UnpackException:
        pass
    raise errors.InvalidArgument("the credentials are damaged or cut off: copy them again in full")
