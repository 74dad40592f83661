"""The fields of each PKI request (`features/access/core/schema.py`). `engine.py` gives each path its own."""

import dataclasses
from typing import Any, Final

from aspenfs.features.access.core.schema import Fields
from aspenfs.features.secrets.core.pki import certificates, constraints
from aspenfs.features.secrets.core.pki.handlers import tidy
from aspenfs.features.secrets.core.pki.handlers.config import FIXED_CRL, URL_FIELDS
from aspenfs.features.secrets.core.pki.handlers.issue import VERBATIM_FIELDS
from aspenfs.features.secrets.core.pki.roles import FIXED, PkiRole
from aspenfs.features.secrets.core.pki.sans import NAME_FIELDS
from aspenfs.features.secrets.core.pki.state import CrlConfig


def _of(kind: Any) -> Fields:
    return Fields(" ".join(field.name for field in dataclasses.fields(kind)))


PAGE: Final = Fields("after limit")
ROLE: Final = _of(PkiRole) | Fields("backend", **FIXED)

# Only the path chooses an issuer, so that policies can tell issuers apart.
DEFAULT_ISSUER: Final = Fields(issuer_ref="default")
ROLES_ISSUER: Final = Fields("issuer_ref")  # which may only repeat the choice of the role
_CERTIFICATE: Final = Fields(f"{NAME_FIELDS} ttl not_after format private_key_format")
_LEAF: Final = _CERTIFICATE | Fields("remove_roots_from_chain", cert_metadata="")
ISSUE: Final = _LEAF | Fields("key_type key_bits")
SIGN: Final = _LEAF | Fields("csr")
SIGN_VERBATIM: Final = SIGN | Fields(" ".join(VERBATIM_FIELDS))

_AUTHORITY: Final = _CERTIFICATE | Fields(
    "not_before_duration key_usage max_path_length signature_bits use_pss "
    + " ".join(certificates.SUBJECT_FIELDS)
)
_ISSUER: Final = _AUTHORITY | Fields(
    f"{' '.join(constraints.FIELDS)} ext_key_usage ext_key_usage_oids issuer_name"
)
_KEY: Final = Fields("key_type key_bits key_name", managed_key_id="", managed_key_name="")
NEW_KEY: Final = _KEY | Fields("format private_key_format")
ROOT: Final = _ISSUER | _KEY | Fields("key_ref")
INTERMEDIATE: Final = _AUTHORITY | _KEY | Fields("key_ref add_basic_constraints")
CROSS_SIGN: Final = INTERMEDIATE | Fields(exported="existing")
SIGN_INTERMEDIATE: Final = _ISSUER | Fields("csr use_csr_values skid enforce_leaf_not_after_behavior")
SIGN_SELF_ISSUED: Final = Fields("certificate require_matching_certificate_algorithms")
BUNDLE: Final = Fields("pem_bundle")

_URLS: Final = Fields(" ".join(URL_FIELDS))
ISSUER: Final = _URLS | Fields(
    "issuer_name leaf_not_after_behavior manual_chain usage enable_aia_url_templating",
    revocation_signature_algorithm="",
)
URLS: Final = _URLS | Fields("enable_templating")
DEFAULT: Final = Fields("default default_follows_latest_issuer")
CRL: Final = _of(CrlConfig) | Fields("", **FIXED_CRL) | Fields(max_crl_entries=(100_000, -1))
REVOKE: Final = Fields("serial_number certificate")
TIDY: Final = _of(tidy.TidyConfig) | Fields("tidy_revocation_list", **tidy.FIXED)
AUTO_TIDY: Final = TIDY | _of(tidy.AutoTidyConfig) | Fields("", **tidy.FIXED_AUTO)
