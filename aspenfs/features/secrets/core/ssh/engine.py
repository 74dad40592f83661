"""The secrets engine of type `ssh`: its routes, the authority's key, and the storage of roles.

    ca            the authority's private key, PKCS #8
    role/NAME     a role, as JSON

Certificates are not stored, so signing writes nothing.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.engine_types import SpecialPaths
from aspenfs.features.access.core.executor import Executor, KeyGeneration
from aspenfs.features.access.core.mounts import Tuning
from aspenfs.features.access.core.request import DONE, JSON, SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields, RouteTable, no_route, unused
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.pki.keys import PrivateKey, kind_of, load_trusted, new_key, to_pkcs8
from aspenfs.features.secrets.core.ssh import keys, roles
from aspenfs.features.secrets.core.ssh.roles import CertificateRequest, SshRole
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.clocks.cluster_time import compared

AUTHORITY: Final = "ca"
ROLES: Final = "role/"
_NO_AUTHORITY: Final = "keys haven't been configured yet: write config/ca"
_OTP_PATHS: Final = ("creds", "lookup", "verify", "config/zeroaddress")

_AUTHORITY: Final = Fields(
    "generate_signing_key key_bits key_type private_key public_key", managed_key_id="", managed_key_name=""
)
_RECOVERY: Final = Fields(recover_snapshot_id="", **{"X-Vault-Recover-Snapshot-Id": ""})
# The unsupported ones are those of one-time passwords, and of the dynamic keys that Vault has dropped.
_ROLE: Final = Fields(
    " ".join(asdict(SshRole())),
    admin_user="",
    cidr_list="",
    exclude_cidr_list="",
    install_script="",
    key="",
    key_bits=(0, 1024),
    key_option_specs="",
    port=(0, 22),
)
_REQUEST: Final = Fields("cert_type critical_options extensions key_id ttl valid_principals")
ROUTES: Final = RouteTable(
    ApiRoute("config/ca", read=Fields(read_snapshot_id=""), update=_AUTHORITY | _RECOVERY, delete=NONE),
    ApiRoute("public_key", read=NONE, is_open=True),
    ApiRoute("roles", list=NONE),
    ApiRoute("roles/{role}", read=NONE, update=_ROLE, delete=NONE),
    ApiRoute("sign/{role}", update=_REQUEST | Fields("public_key")),
    ApiRoute("issue/{role}", update=_REQUEST | Fields("key_bits key_type")),
)


class SshEngine(SpecialPaths):
    """The SSH engine of one mount. `work` runs operations with private keys off the event loop."""

    def __init__(
        self,
        storage: EngineStorage,
        clock: Clock,
        entropy: Entropy,
        work: Executor,
        tuned: Callable[[], Tuning],
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._entropy = entropy
        self._work = work
        self._tuned = tuned

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        matched = ROUTES.find(request.path, request.operation)
        if matched is None and request.path.startswith(_OTP_PATHS):
            raise errors.InvalidArgument(roles.NO_OTP)
        if matched is None:
            raise no_route(request.path)
        # A role for one-time passwords gets this error, and not one about its unsupported fields.
        if "role" in matched.parameters and request.data.get("key_type") == "otp":
            raise errors.InvalidArgument(f"key_type: {roles.NO_OTP}")
        return await matched.answer(request, partial(self._answer, matched.parameters.get("role", "")))

    async def _answer(self, name: str, request: SecretsRequest) -> SecretsResponse:
        match request.path.partition("/")[0], request.operation:
            case "public_key", _:
                if self._storage.stat(AUTHORITY) is None:
                    raise errors.NotFound
                return SecretsResponse(body=(await self.public_key()).encode(), content_type="text/plain")
            case "config", SecretsOperation.READ:
                return SecretsResponse(data={"public_key": await self.public_key()})
            case "config", SecretsOperation.DELETE:
                await self._storage.commit({AUTHORITY: None})
            case "config", _:
                return await self._configure(request.data)
            case "roles", SecretsOperation.LIST:
                names = self.role_names()
                info = {role: {"key_type": "ca"} for role in names}
                return SecretsResponse(data={"keys": names, "key_info": info})
            case "roles", SecretsOperation.READ:
                return SecretsResponse(data=asdict(await self.role(name)))
            case "roles", SecretsOperation.DELETE:
                await self._storage.commit({ROLES + name: None})
            case "roles", _:
                row = json.dumps(asdict(roles.parse(request.data))).encode()
                await self._storage.commit({ROLES + name: row})
            case verb, _:
                return await self._certify(name, request, issues=verb == "issue")
        return DONE

    def role_names(self) -> Sequence[str]:
        return self._storage.names(ROLES)

    async def role(self, name: str) -> SshRole:
        """Returns a role. Raises NotFound."""
        if (entry := await self._storage.get(ROLES + name)) is None:
            raise errors.NotFound
        return SshRole(**json.loads(entry.value))

    async def public_key(self) -> str:
        """Returns the authority's public key as a line. Raises InvalidArgument if there is none."""
        return keys.public_text((await self._authority()).public_key())

    async def _authority(self) -> PrivateKey:
        if (entry := await self._storage.get(AUTHORITY)) is None:
            raise errors.InvalidArgument(_NO_AUTHORITY)
        return load_trusted(entry.value)

    async def _configure(self, data: JSON) -> SecretsResponse:
        already_configured = errors.InvalidArgument(
            "keys are already configured; delete them before reconfiguring"
        )
        if self._storage.stat(AUTHORITY) is not None:
            raise already_configured
        private, public = (fields.text(data, name, "") for name in ("private_key", "public_key"))
        is_key_given = bool(private or public)
        if fields.boolean(data, "generate_signing_key", not is_key_given) == is_key_given:
            raise errors.InvalidArgument(
                "specify either generate_signing_key=true, or private_key and public_key"
            )
        if is_key_given:
            public_key = keys.read_public(public)
            key = await self._work(partial(keys.read_private, private))
            if key.public_key() != public_key:
                raise errors.InvalidArgument("public_key: does not belong to private_key")
            warnings = unused(data, "key_type key_bits", "the key was given", key_type="ssh-rsa")
            answer = SecretsResponse(warnings=warnings)
        else:
            kind = keys.kind(
                fields.text(data, "key_type", "") or "rsa", fields.integer(data, "key_bits"), 4096
            )
            key = await self._work(KeyGeneration(partial(new_key, kind)))
            answer = SecretsResponse(data={"public_key": keys.public_text(key.public_key())})
        try:
            await self._storage.commit({AUTHORITY: to_pkcs8(key)}, {AUTHORITY: 0})
        except errors.Conflict:
            raise already_configured from None
        return answer

    async def _certify(self, name: str, request: SecretsRequest, *, issues: bool) -> SecretsResponse:
        """Signs the request's public key, or with `issues` a new key, which is returned and not stored."""
        try:
            role = await self.role(name)
            data = request.data
        except errors.NotFound:
            raise errors.InvalidArgument(f"unknown role: {name[:80]}") from None
        checked = CertificateRequest(name, role, data, request.caller, self._tuned())
        authority = await self._authority()
        shown = {}
        if issues:
            kind = keys.kind(
                fields.text(data, "key_type", "") or "rsa", fields.integer(data, "key_bits"), 4096
            )
            checked.check_key(kind)
            private = await self._work(KeyGeneration(partial(new_key, kind)))
            key = keys.SubjectKey(private.public_key())
            shown = {"private_key": keys.private_text(private), "private_key_type": kind_of(key.plain).type}
        else:
            key = keys.read_subject(fields.text(data, "public_key"))
        claims = checked.claims(key, (await compared(self._clock)).request_ns // 1_000_000_000)
        serial = int.from_bytes(self._entropy.random_bytes(8), "big")
        signed = await self._work(partial(keys.sign, authority, role.algorithm_signer, key, serial, claims))
        return SecretsResponse(
            data={"serial_number": f"{serial:x}", "signed_key": signed, **shown}, warnings=checked.warnings
        )

    async def exists(self, path: str) -> bool:
        """Returns True for every path: as in Vault, each write needs the capability `update`."""
        return True

    def is_open(self, path: str, operation: SecretsOperation) -> bool:
        matched = ROUTES.find(path, operation)
        return matched is not None and matched.route.is_open and operation in matched.route.verbs

    async def tidy(self, now_ns: int) -> None:
        pass
