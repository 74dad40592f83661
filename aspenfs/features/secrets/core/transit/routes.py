"""The paths of transit with their verbs and fields (`features/access/core/schema.py`), and warnings about
fields that a key ignores.

`engine.py` dispatches the paths to their handlers.
"""

from collections.abc import Sequence
from typing import Final

from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields, RouteTable, unused
from aspenfs.features.secrets.core.transit.batch import BatchItems
from aspenfs.features.secrets.core.transit.keys import TransitKey
from aspenfs.features.secrets.core.transit.keytypes import DEFAULT_TYPE
from aspenfs.features.secrets.core.transit.signatures import DEFAULT_HASH, unused_hashes


def _batch(item: Fields) -> Fields:
    """Returns a schema that accepts the fields `item` both in the request itself and in each item of
    `batch_input`.
    """
    return item | Fields(batch_input=item | Fields("reference"))


_MANAGED: Final = Fields(managed_key_id="", managed_key_name="")
_NEW_KEY: Final = Fields(
    "type derived convergent_encryption exportable allow_plaintext_backup auto_rotate_period key_size"
    " parameter_set context"
)
_WRAPPED_KEY: Final = Fields("ciphertext hash_function public_key")
_KEY_CONFIG: Final = Fields(
    "min_decryption_version min_encryption_version deletion_allowed exportable allow_plaintext_backup"
    " auto_rotate_period"
)
# Whoever may decrypt with PKCS #1 v1.5 can learn plaintexts from its errors (RFC 8017 §7.2).
_CIPHER: Final = Fields("context associated_data", nonce="", padding_scheme="oaep")
_PARTIAL: Final = Fields("partial_failure_response_code")
_ENCRYPT: Final = _batch(_CIPHER | Fields("plaintext key_version nonce", iv=""))
_REWRAP: Final = _batch(
    Fields(
        "ciphertext context associated_data key_version",
        nonce="",
        decrypt_padding_scheme="oaep",
        encrypt_padding_scheme="oaep",
    )
)
_ALGORITHM: Final = Fields("algorithm hash_algorithm")
_NOT_IN_PATH: Final = Fields(urlalgorithm="")  # Vault also takes a parameter of a longer path as a field
_SIGNING_OPTIONS: Final = "prehashed signature_algorithm marshaling_algorithm salt_length signature_context"
_SIGNING: Final = _ALGORITHM | Fields(_SIGNING_OPTIONS)
_SIGN: Final = _batch(Fields("input context key_version", signature_context="")) | _SIGNING
_VERIFY: Final = (
    _batch(Fields("input context signature hmac", cmac="", mac_length=0, signature_context="")) | _SIGNING
)
_HMAC: Final = _batch(Fields("input key_version")) | _ALGORITHM
_HASH: Final = _ALGORITHM | Fields("input format")
_RANDOM: Final = Fields("bytes format source", drbg=("", "auto"))
_RESTORE: Final = Fields("backup force")

ROUTES: Final = RouteTable(
    ApiRoute("keys", list=Fields("after limit")),
    ApiRoute(
        "keys/{name}",
        read=Fields("context"),
        update=_NEW_KEY | _MANAGED | Fields(hybrid_key_type_ec="", hybrid_key_type_pqc=""),
        delete=NONE,
    ),
    ApiRoute("keys/{name}/config", update=_KEY_CONFIG),
    ApiRoute("keys/{name}/rotate", update=_MANAGED),
    ApiRoute("keys/{name}/trim", update=Fields("min_available_version")),
    ApiRoute("keys/{name}/import", update=_NEW_KEY | _WRAPPED_KEY | Fields("allow_rotation")),
    ApiRoute("keys/{name}/import_version", update=_WRAPPED_KEY | Fields(version=0)),
    ApiRoute("wrapping_key", read=NONE),
    ApiRoute("config/keys", read=NONE, update=Fields("disable_upsert")),
    ApiRoute("export/{type}/{name}", read=Fields("format", version="")),
    ApiRoute("export/{type}/{name}/{version}", read=Fields("format")),
    ApiRoute("backup/{name}", read=NONE),
    ApiRoute("restore", update=_RESTORE | Fields("name")),
    ApiRoute("restore/{name*}", update=_RESTORE),
    ApiRoute("encrypt/{name}", update=_ENCRYPT | _PARTIAL | Fields("type convergent_encryption")),
    ApiRoute("decrypt/{name}", update=_batch(_CIPHER | Fields("ciphertext")) | _PARTIAL),
    ApiRoute("rewrap/{name}", update=_REWRAP),
    ApiRoute("datakey/{plaintext}/{name}", update=_CIPHER | Fields("bits key_version")),
    ApiRoute("sign/{name}", update=_SIGN | _NOT_IN_PATH),
    ApiRoute("sign/{name}/{urlalgorithm}", update=_SIGN),
    ApiRoute("verify/{name}", update=_VERIFY | _NOT_IN_PATH),
    ApiRoute("verify/{name}/{urlalgorithm}", update=_VERIFY),
    ApiRoute("hmac/{name}", update=_HMAC | _NOT_IN_PATH),
    ApiRoute("hmac/{name}/{urlalgorithm}", update=_HMAC),
    ApiRoute("hash", update=_HASH | _NOT_IN_PATH),
    ApiRoute("hash/{urlalgorithm}", update=_HASH),
    ApiRoute("random", update=_RANDOM | Fields(urlbytes="")),
    ApiRoute("random/{source}", update=_RANDOM),  # or the number of bytes
    ApiRoute("random/{source}/{urlbytes}", update=_RANDOM),
)

_DEFAULTS: Final = {
    "algorithm": DEFAULT_HASH,
    "hash_algorithm": DEFAULT_HASH,
    "marshaling_algorithm": "asn1",
    "salt_length": "auto",
    "signature_algorithm": "pss",
    "type": DEFAULT_TYPE,
}


def unused_with(key: TransitKey, path: Sequence[str], data: JSON) -> list[str]:
    """Returns warnings about request fields that had no effect with this key. `path` has the request path's
    segments.
    """
    items = BatchItems.of(data)
    warnings = []

    def add(names: str, reason: str) -> None:
        warnings.extend(unused(data, names, reason, **_DEFAULTS))

    if not items.one:
        add("plaintext ciphertext input context associated_data nonce signature hmac", "batch_input is given")
    if not key.derived and any(item.get("context") for item in items.items):
        warnings.append("context was ignored, since the key is not derived")
    if data.get("type") != key.type:
        add("type", "the key exists")
    if not key.convergent:
        add("convergent_encryption", "the key exists")
    if path[0] not in ("sign", "verify", "hmac"):
        return warnings
    warnings += unused_hashes(data, "".join(path[2:]))
    if path[0] == "hmac" or items.items[0].get("hmac"):
        add(_SIGNING_OPTIONS, "an HMAC is not a signature")
    elif key.type.startswith("ecdsa-"):
        add("signature_algorithm salt_length", f"the key has the type {key.type}")
    elif not key.type.startswith("rsa-"):
        add(
            "signature_algorithm salt_length prehashed algorithm hash_algorithm",
            f"the key has the type {key.type}",
        )
    elif data.get("signature_algorithm") == "pkcs1v15":
        add("salt_length", "pkcs1v15 has no salt")
    return warnings
