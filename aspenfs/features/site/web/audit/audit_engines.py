"""Puts the audit records of the engines of secrets into words, for the page /audit."""

import re
from collections.abc import Sequence
from typing import Final

from aspenfs.features.access.core.audit.sentences import Record, request_of, with_outcome
from aspenfs.features.access.core.mounts import EngineMount

_NAME: Final = "(?P<name>.*)"
_OF_VALUES: Final = {
    f"read {_NAME}": "read",
    f"list {_NAME}": "list the names in",
    f"write {_NAME}": "write",
    f"delete {_NAME}": "delete",
}
_OF_ROLES: Final = {
    f"write roles/{_NAME}": "write the role",
    f"delete roles/{_NAME}": "delete the role",
    f"write (issuer/[^/]+/)?(issue|sign|sign-verbatim)/{_NAME}": "issue a certificate with the role",
}
_LOOKS: Final = {f"read {_NAME}": "read", f"list {_NAME}": "list"}
# By the kind of an engine, and a pattern for a request below its mount. Phrases are as in `audit/phrases.py`.
# The mount follows each, with the pattern's `name`.
_PHRASES: Final = {
    "kv": {
        f"read (data|subkeys)/{_NAME}": "read",
        f"read metadata/{_NAME}": "read the versions and settings of",
        f"list (data|metadata)/?{_NAME}": "list the names in",
        f"write data/{_NAME}": "write",
        f"delete data/{_NAME}": "delete",
        f"write delete/{_NAME}": "delete versions of",
        f"write undelete/{_NAME}": "undelete versions of",
        f"write destroy/{_NAME}": "destroy versions of",
        f"write import/{_NAME}": "import",
        f"write metadata/{_NAME}": "change the settings of",
        f"delete metadata/{_NAME}": "erase",
        "write config": "change the settings of",
        **_LOOKS,
    },
    "unversioned": _OF_VALUES,
    "keys": _OF_VALUES,
    "ssh": {
        **_OF_ROLES,
        "write config/ca": "set the CA of",
        "delete config/ca": "delete the CA of",
        **_LOOKS,
    },
    "pki": {
        **_OF_ROLES,
        "write (issuer/[^/]+/)?sign-verbatim": "issue a certificate as requested from",
        "write (root|issuer/[^/]+)/sign-(intermediate|self-issued)": "sign the certificate of a CA with",
        "write (root/(generate|rotate)|issuers/generate/root)/.+": "create a root CA in",
        "write (intermediate/(generate/.+|cross-sign)|issuers/generate/intermediate/.+)": "request a CA for",
        "write (intermediate/set-signed|issuers/import/.+|config/ca)": "import a CA into",
        "write root/replace": "replace the default CA of",
        "delete root": "delete all CAs of",
        f"write issuer/{_NAME}/revoke": "revoke the CA",
        f"write issuer/{_NAME}": "change the CA",
        f"delete issuer/{_NAME}": "delete the CA",
        "write keys/(generate/.+|import)": "add a key to",
        f"write key/{_NAME}": "rename the key",
        f"delete key/{_NAME}": "delete the key",
        "write config/.+": "change the settings of",
        "write revoke(-with-key)?": "revoke a certificate of",
        f"delete files/{_NAME}": "stop renewing the certificate",
        "write crl/rotate(-delta)?": "renew the revocation list of",
        "write ocsp": "check a certificate of",
        "write tidy": "tidy",
        **_LOOKS,
    },
    "transit": {
        f"write keys/{_NAME}/config": "change the settings of the key",
        f"write keys/{_NAME}/rotate": "rotate the key",
        f"write keys/{_NAME}/trim": "trim the versions of the key",
        f"write keys/{_NAME}/import(_version)?": "import the key",
        f"write keys/{_NAME}": "create the key",
        f"delete keys/{_NAME}": "delete the key",
        "write config/keys": "change the settings of",
        "write restore(/.+)?": "restore a key in",
        f"write encrypt/{_NAME}": "encrypt with",
        f"write decrypt/{_NAME}": "decrypt with",
        f"write rewrap/{_NAME}": "rewrap with",
        f"write datakey/[^/]+/{_NAME}": "generate a data key with",
        "write sign/(?P<name>[^/]+)(/.+)?": "sign with",
        "write verify/(?P<name>[^/]+)(/.+)?": "verify with",
        "write hmac/(?P<name>[^/]+)(/.+)?": "compute an HMAC with",
        "write hash(/.+)?": "compute a hash with",
        "write random(/.+)?": "request random bytes from",
        **_LOOKS,
    },
}


def words_for(record: Record, mounts: Sequence[EngineMount]) -> tuple[str, str]:
    """Returns the words and their subject, such as "wrote" and secret/db; both "" without an engine."""
    verb, _, path = request_of(record).partition(" ")
    for mount in mounts:
        if not f"{path}/".startswith(f"{mount.path}/"):
            continue
        is_unversioned = mount.type == "kv" and mount.options.get("version") == "1"
        request = f"{verb} {path[len(mount.path) + 1 :]}"
        for pattern, phrase in _PHRASES.get("unversioned" if is_unversioned else mount.type, {}).items():
            if match := re.fullmatch(pattern, request, re.DOTALL):
                name = match.groupdict().get("name", "")
                return with_outcome(phrase, record["result"]), f"{mount.path}/{name}"
    return "", ""
