"""Roles of the SSH engine: their fields, and the checks that turn a request into a certificate's claims.

A role is stored as the JSON of its fields. As in Vault, a write replaces the whole role.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.mounts import Tuning, capped_warning
from aspenfs.features.access.core.policies import rules
from aspenfs.features.access.core.request import JSON, CallerIdentity
from aspenfs.features.access.core.schema import listed
from aspenfs.features.secrets.core.pki.keys import KeyKind, kind_of
from aspenfs.features.secrets.core.ssh import keys

NO_OTP: Final = (
    "one-time passwords are not supported by aspenfs: each host would need a helper that asks the cluster at "
    "every login; use a role with key_type=ca"
)
NAMES_MAX: Final = 256  # of principals, as in OpenSSH; also of extensions and of critical options
_TEXT_CHARS_MAX: Final = 4_096  # of one name or value in a certificate
_NOT_ONE_NAME: Final = re.compile(r"[,*?!\s]")  # what OpenSSH reads as a list or a pattern
_KEY_ID_PART: Final = re.compile(r"\{\{(.*?)\}\}")
_KEY_ID_PARTS: Final = ("token_display_name", "role_name", "public_key_hash")


@dataclass(frozen=True, slots=True, kw_only=True)
class SshRole:
    """A role, with Vault's names and defaults. Lists are texts with commas, and durations are seconds."""

    algorithm_signer: str = "default"
    allow_bare_domains: bool = False
    allow_empty_principals: bool = False
    allow_host_certificates: bool = False
    allow_subdomains: bool = False
    allow_user_certificates: bool = False
    allow_user_key_ids: bool = False
    allowed_critical_options: str = ""
    allowed_domains: str = ""
    allowed_domains_template: bool = False
    allowed_extensions: str = ""
    allowed_user_key_lengths: Mapping[str, Sequence[int]] = field(default_factory=dict)
    allowed_users: str = ""
    allowed_users_template: bool = False
    default_critical_options: Mapping[str, str] = field(default_factory=dict)
    default_extensions: Mapping[str, str] = field(default_factory=dict)
    default_extensions_template: bool = False
    default_user: str = ""
    default_user_template: bool = False
    key_id_format: str = ""
    key_type: str = "ca"
    max_ttl: int = 0
    not_before_duration: int = 30
    ttl: int = 0

    def allows(self, kind: KeyKind) -> bool:
        """Whether `allowed_user_key_lengths` admits a key. A name such as ssh-ed25519 implies its size."""
        if not self.allowed_user_key_lengths:
            return True
        for name, sizes in self.allowed_user_key_lengths.items():
            if not sizes:
                continue
            named = keys.KINDS.get(name)
            leaves_size_open = named == (kind.type, 0)  # as rsa does
            if named == kind or (leaves_size_open and kind.bits in sizes):
                return True
        return False


def parse(data: JSON) -> SshRole:
    """Returns the role that a write describes. Raises InvalidArgument, which names the field."""
    key_type = fields.text(data, "key_type").lower()
    if key_type != "ca":
        raise errors.InvalidArgument(f"key_type: {NO_OTP if key_type == 'otp' else 'must be ca'}")
    values: dict[str, Any] = {"key_type": key_type, "allowed_user_key_lengths": _key_lengths(data)}
    for name, default in asdict(SshRole()).items():
        if name in values:
            continue
        if isinstance(default, bool):
            values[name] = fields.boolean(data, name)
        elif isinstance(default, int):
            values[name] = fields.duration_s(data, name, default)
        elif isinstance(default, str):
            is_list = isinstance(data.get(name), list)
            text = ",".join(fields.texts(data, name)) if is_list else fields.text(data, name, "")
            values[name] = text or default
        else:
            values[name] = _options(data, name)
    role = SshRole(**values)
    _check(role)
    return role


def _check(role: SshRole) -> None:
    if not role.allow_user_certificates and not role.allow_host_certificates:
        raise errors.InvalidArgument("either allow_user_certificates or allow_host_certificates must be true")
    if role.ttl > role.max_ttl > 0:
        raise errors.InvalidArgument("ttl: must not be greater than max_ttl")
    if role.algorithm_signer not in keys.SIGNERS:
        raise errors.InvalidArgument(
            f"algorithm_signer: must be one of {', '.join(keys.SIGNERS)}; ssh-rsa "
            "signs with SHA-1, which OpenSSH refuses"
        )
    for name in ("allowed_domains", "allowed_users", "default_extensions", "default_user"):
        setting = getattr(role, name)
        text = setting if isinstance(setting, str) else " ".join(setting.values())
        if getattr(role, f"{name}_template") and (unknown := rules.unknown_templates(text)):
            raise errors.InvalidArgument(f"{name}: these templates are unknown: {listed(unknown)}")
    if not set(_KEY_ID_PART.findall(role.key_id_format)) <= set(_KEY_ID_PARTS):
        raise errors.InvalidArgument(f"key_id_format: only {', '.join(_KEY_ID_PARTS)} are allowed in braces")


def _object(data: JSON, name: str) -> JSON:
    mapping = data.get(name) or {}
    if isinstance(mapping, list) and all(
        isinstance(block, Mapping) for block in mapping
    ):  # as HCL's blocks arrive
        mapping = {key: value for block in mapping for key, value in block.items()}
    if not isinstance(mapping, Mapping) or len(mapping) > NAMES_MAX:
        raise errors.InvalidArgument(f"{name}: must be an object with at most {NAMES_MAX} names")
    return mapping


def _options(data: JSON, name: str) -> dict[str, str]:
    options = _object(data, name)
    return {_plain(name, key): _plain(name, fields.text({name: options[key]}, name, "")) for key in options}


def _key_lengths(data: JSON) -> dict[str, list[int]]:
    name = "allowed_user_key_lengths"
    lengths = {}
    for key_type, sizes in _object(data, name).items():
        if key_type not in (*keys.KINDS, "dsa", "ssh-dss"):  # Vault's roles may list DSA; it is never signed
            raise errors.InvalidArgument(f"{name}: {key_type[:40]!r} is not one of {', '.join(keys.KINDS)}")
        words = fields.texts({name: sizes}, name) if isinstance(sizes, list | str) else [sizes]
        lengths[key_type] = [fields.integer({name: word}, name) for word in words]
    return lengths


def _plain(name: str, text: str) -> str:
    """Returns a text for a certificate. Raises InvalidArgument if it is long, or could forge a log's line."""
    if len(text) > _TEXT_CHARS_MAX or not text.isprintable():
        raise errors.InvalidArgument(
            f"{name}: must have at most {_TEXT_CHARS_MAX} characters, and no control characters"
        )
    return text


def _split(text: str) -> Sequence[str]:
    return fields.texts({"": text}, "")


def _filled(template: str, caller: CallerIdentity) -> str | None:
    return rules.resolve(template, caller.entity, dict(caller.person.values))


def _names(text: str, is_template: bool, caller: CallerIdentity) -> list[str]:
    """Returns the names in a list of a role, without each template that does not give exactly one name.

    The list is split before the templates are filled, so a caller's value can never add a name.
    """
    names = []
    for item in _split(text):
        if not is_template or "{{" not in item:
            names.append(item)
        elif (name := _filled(item, caller)) and not _NOT_ONE_NAME.search(name):
            names.append(name)
    return names


class CertificateRequest:
    """Checks a request to sign or issue against its role. Each check raises InvalidArgument.

    The constructor checks all that does not depend on the key, so that no key is generated in vain.
    """

    def __init__(self, name: str, role: SshRole, data: JSON, caller: CallerIdentity, tuning: Tuning) -> None:
        self._name = name
        self._role = role
        self._data = data
        self._caller = caller
        self.warnings: list[str] = []
        self._is_host = self._cert_type() == "host"
        self._principals, self._ttl_s = self._checked_principals(), self._checked_ttl_s(tuning)
        self._critical_options, self._extensions = self._checked_options(), self._checked_extensions()
        self._key_id = fields.text(data, "key_id", "")
        if self._key_id and not role.allow_user_key_ids:
            raise errors.InvalidArgument("key_id: setting key_id is not allowed by role")

    def check_key(self, kind: KeyKind) -> None:
        if not self._role.allows(kind):
            size = f" of {kind.bits} bits" if kind.bits else ""
            raise errors.InvalidArgument(
                f"the role's allowed_user_key_lengths does not allow {kind.type} keys{size}"
            )

    def claims(self, key: keys.SubjectKey, now_s: int) -> keys.Claims:
        self.check_key(kind_of(key.plain))
        return keys.Claims(
            self._is_host,
            _plain("key_id", self._key_id or self._formatted_key_id(key)),
            self._principals,
            max(now_s - self._role.not_before_duration, 0),
            now_s + self._ttl_s,
            self._critical_options,
            self._extensions,
        )

    def _cert_type(self) -> str:
        allowed = {"user": self._role.allow_user_certificates, "host": self._role.allow_host_certificates}
        wanted = fields.text(self._data, "cert_type", "") or "user"
        if wanted not in allowed:
            raise errors.InvalidArgument("cert_type must be either 'user' or 'host'")
        if not allowed[wanted]:
            raise errors.InvalidArgument(f"cert_type '{wanted}' is not allowed by role")
        return wanted

    def _checked_principals(self) -> Sequence[str]:
        role = self._role
        wanted = fields.texts(self._data, "valid_principals")
        if not wanted and not self._is_host and role.default_user:
            wanted = _names(role.default_user, role.default_user_template, self._caller)
            if not wanted:  # it must not become a certificate for everybody
                raise errors.InvalidArgument(
                    "the role's default_user expands to an empty name for this caller"
                )
        if not wanted and not role.allow_empty_principals:
            raise errors.InvalidArgument("empty valid principals not allowed by role: give valid_principals")
        if len(wanted) > NAMES_MAX or any(not name or "," in name for name in wanted):
            raise errors.InvalidArgument(f"valid_principals: must be a list of at most {NAMES_MAX} names")
        outside = self._outside_domains(wanted) if self._is_host else self._outside_users(wanted)
        if outside:
            raise errors.InvalidArgument(f"{listed(outside)} is not a valid value for valid_principals")
        return sorted({_plain("valid_principals", name) for name in wanted})

    def _outside_users(self, wanted: Sequence[str]) -> Sequence[str]:
        role = self._role
        allowed = _names(role.allowed_users, role.allowed_users_template, self._caller)
        return [name for name in wanted if role.allowed_users != "*" and name not in allowed]

    def _outside_domains(self, wanted: Sequence[str]) -> Sequence[str]:
        role = self._role
        domains = _names(role.allowed_domains, role.allowed_domains_template, self._caller)
        bare = domains if role.allow_bare_domains else ()
        ends = tuple(f".{domain}" for domain in domains if role.allow_subdomains)
        if role.allowed_domains == "*":
            return []
        return [name for name in wanted if name not in bare and not name.endswith(ends)]

    def _checked_ttl_s(self, tuning: Tuning) -> int:
        max_s = self._role.max_ttl or tuning.max_s
        max_s = min(max_s, tuning.bound_s or max_s)
        asked_s = fields.duration_s(self._data, "ttl")
        if asked_s > max_s:
            raise errors.InvalidArgument(f"ttl is larger than maximum allowed {max_s}")
        if not asked_s and self._role.ttl > max_s:
            self.warnings.append(capped_warning("TTL", self._role.ttl, max_s))
        return asked_s or min(self._role.ttl or tuning.default_s, max_s)

    def _checked_options(self) -> Mapping[str, str]:
        """Returns the critical options. They restrict a certificate, so a request cannot shed the role's."""
        defaults = self._role.default_critical_options
        allowed = _split(self._role.allowed_critical_options)
        wanted = _options(self._data, "critical_options")
        if allowed:
            refused = [name for name in wanted if name not in allowed]
        else:  # any option may be added, but none of the role's may be changed
            refused = [name for name, value in wanted.items() if defaults.get(name, value) != value]
        if refused:
            raise errors.InvalidArgument(f"critical options not on allowed list: {listed(refused)}")
        return {**defaults, **wanted}

    def _checked_extensions(self) -> Mapping[str, str]:
        role = self._role
        if wanted := _options(self._data, "extensions"):
            refused = wanted.keys() - _split(role.allowed_extensions)
            if refused and role.allowed_extensions != "*":
                raise errors.InvalidArgument(f"extensions {listed(list(refused))} are not on allowed list")
            return wanted
        if not role.default_extensions_template:
            return role.default_extensions
        filled = {name: _filled(value, self._caller) for name, value in role.default_extensions.items()}
        if missing := [name for name, value in filled.items() if value is None]:
            self.warnings.append(
                f"the caller has no value for these extensions' templates: {listed(missing)}"
            )
        return {name: _plain(name, value) for name, value in filled.items() if value is not None}

    def _formatted_key_id(self, key: keys.SubjectKey) -> str:
        caller = self._caller
        shown = caller.display_name or (f"uid-{caller.uid}" if caller.uid is not None else "")
        digest = hashlib.sha256(key.wire).hexdigest()
        parts = dict(zip(_KEY_ID_PARTS, (shown, self._name, digest), strict=True))
        if not self._role.key_id_format:
            return "-".join(filter(None, ("vault", shown, digest)))
        return _KEY_ID_PART.sub(lambda part: parts[part[1]], self._role.key_id_format)
