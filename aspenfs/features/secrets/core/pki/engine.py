"""The secrets engine of type `pki`: maps each of Vault's paths to its handler and its access rule.

The handlers are in the other modules of this folder.
"""

from collections.abc import Awaitable, Callable, Set
from functools import partial
from typing import Any, Final

from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core.engine_types import SpecialPaths
from aspenfs.features.access.core.executor import Executor, run_inline
from aspenfs.features.access.core.mounts import Tuning
from aspenfs.features.access.core.request import SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields, RouteTable, no_route
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.pki import owned, schemas
from aspenfs.features.secrets.core.pki.handlers import (
    config,
    fetch,
    generate,
    imports,
    intermediates,
    issue,
    issuers,
    key_requests,
    ocsp,
    revocation,
    role_requests,
    tidy,
)
from aspenfs.features.secrets.core.pki.mount import PkiMount, authority_marks, requested_by, requester
from aspenfs.features.secrets.core.pki.schemas import DEFAULT_ISSUER, ROLES_ISSUER
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.clocks.cluster_time import compared

# Gets the mount, the request, and the parameters of the path in their order.
PkiHandler = Callable[..., Awaitable[SecretsResponse]]


class _Path(ApiRoute):
    """A route with a handler for each verb, given as (handler, fields), or as the handler alone if it has no
    fields.
    """

    def __init__(
        self,
        path: str,
        *,
        sudo: bool = False,
        is_open: bool = False,
        **verbs: PkiHandler | tuple[PkiHandler, Fields],
    ) -> None:
        pairs = {
            verb: handler if isinstance(handler, tuple) else (handler, NONE)
            for verb, handler in verbs.items()
        }
        super().__init__(
            path,
            sudo=sudo,
            is_login=False,
            admitted_as="",
            is_open=is_open,
            **{verb: schema for verb, (_, schema) in pairs.items()},
        )
        self.answers = {SecretsOperation(verb): handler for verb, (handler, _) in pairs.items()}


def _public(path: str, read: PkiHandler, **options: Any) -> _Path:
    """Returns a route that can be read without a token, since clients that verify certificates have none."""
    return _Path(path, is_open=True, read=partial(read, **options))


ROUTES: Final = RouteTable(
    _public("ca", fetch.read_ca),
    _public("ca/pem", fetch.read_ca, form="pem"),
    _public("ca_chain", fetch.read_chain),
    _public("crl", fetch.read_crl),
    _public("crl/pem", fetch.read_crl, form="pem"),
    _public("crl/delta", fetch.read_crl, delta=True),
    _public("crl/delta/pem", fetch.read_crl, delta=True, form="pem"),
    _public("cert/ca", fetch.show_ca),
    _public("cert/ca/raw", fetch.read_ca),
    _public("cert/ca/raw/pem", fetch.read_ca, form="pem"),
    _public("cert/ca_chain", fetch.show_chain),
    _public("cert/crl", fetch.show_crl),
    _public("cert/crl/raw", fetch.read_crl),
    _public("cert/crl/raw/pem", fetch.read_crl, form="pem"),
    _public("cert/delta-crl", fetch.show_crl, delta=True),
    _public("cert/delta-crl/raw", fetch.read_crl, delta=True),
    _public("cert/delta-crl/raw/pem", fetch.read_crl, delta=True, form="pem"),
    _public("cert/{serial}", fetch.show_certificate),
    _public("cert/{serial}/raw", fetch.read_certificate),
    _public("cert/{serial}/raw/pem", fetch.read_certificate, form="pem"),
    _public("issuer/{issuer_ref}/json", issuers.read_issuer_json),
    _public("issuer/{issuer_ref}/pem", fetch.read_issuer, form="pem"),
    _public("issuer/{issuer_ref}/der", fetch.read_issuer, form="der"),
    _public("issuer/{issuer_ref}/crl", fetch.read_issuers_crl),
    _public("issuer/{issuer_ref}/crl/pem", fetch.read_issuers_crl, form="pem"),
    _public("issuer/{issuer_ref}/crl/der", fetch.read_issuers_crl, form="der"),
    _public("issuer/{issuer_ref}/crl/delta", fetch.read_issuers_crl, delta=True),
    _public("issuer/{issuer_ref}/crl/delta/pem", fetch.read_issuers_crl, delta=True, form="pem"),
    _public("issuer/{issuer_ref}/crl/delta/der", fetch.read_issuers_crl, delta=True, form="der"),
    _public("ocsp/{req*}", ocsp.answer),
    _Path("ocsp", is_open=True, update=(ocsp.answer, Fields("body"))),
    _Path("issuers", is_open=True, list=issuers.list_issuers),
    # roles, and certificates by them
    _Path("roles", list=(role_requests.list_roles, schemas.PAGE)),
    _Path(
        "roles/{name}",
        read=role_requests.read_role,
        update=(role_requests.write_role, schemas.ROLE),
        patch=(role_requests.patch_role, schemas.ROLE),
        delete=role_requests.delete_role,
    ),
    _Path("issue/{role}", update=(issue.issue, schemas.ISSUE | ROLES_ISSUER)),
    _Path("sign/{role}", update=(issue.sign, schemas.SIGN | ROLES_ISSUER)),
    _Path("sign-verbatim", update=(issue.sign_verbatim, schemas.SIGN_VERBATIM | DEFAULT_ISSUER)),
    _Path("sign-verbatim/{role}", update=(issue.sign_verbatim, schemas.SIGN_VERBATIM | DEFAULT_ISSUER)),
    _Path("issuer/{issuer_ref}/issue/{role}", update=(issue.issue, schemas.ISSUE)),
    _Path("issuer/{issuer_ref}/sign/{role}", update=(issue.sign, schemas.SIGN)),
    _Path("issuer/{issuer_ref}/sign-verbatim", update=(issue.sign_verbatim_by, schemas.SIGN_VERBATIM)),
    _Path("issuer/{issuer_ref}/sign-verbatim/{role}", update=(issue.sign_verbatim_by, schemas.SIGN_VERBATIM)),
    # issuers
    _Path("root", sudo=True, delete=issuers.delete_root),
    _Path("root/generate/{exported}", update=(generate.generate_root, schemas.ROOT)),
    _Path("root/rotate/{exported}", update=(generate.rotate_root, schemas.ROOT)),
    _Path("root/replace", update=(issuers.replace_root, schemas.DEFAULT)),
    _Path(
        "root/sign-intermediate",
        update=(intermediates.sign_intermediate, schemas.SIGN_INTERMEDIATE | DEFAULT_ISSUER),
    ),
    _Path(
        "root/sign-self-issued",
        sudo=True,
        update=(intermediates.sign_self_issued, schemas.SIGN_SELF_ISSUED | DEFAULT_ISSUER),
    ),
    _Path("intermediate/generate/{exported}", update=(generate.generate_intermediate, schemas.INTERMEDIATE)),
    _Path("intermediate/cross-sign", update=(generate.cross_sign, schemas.CROSS_SIGN)),
    _Path("intermediate/set-signed", update=(imports.set_signed, Fields("certificate"))),
    _Path("issuers/generate/root/{exported}", update=(generate.generate_root, schemas.ROOT)),
    _Path(
        "issuers/generate/intermediate/{exported}",
        update=(generate.generate_intermediate, schemas.INTERMEDIATE),
    ),
    _Path("issuers/import/cert", update=(imports.import_certificates, schemas.BUNDLE)),
    _Path("issuers/import/bundle", update=(imports.import_bundle, schemas.BUNDLE)),
    _Path(
        "issuer/{issuer_ref}",
        read=issuers.read_issuer,
        update=(issuers.update_issuer, schemas.ISSUER),
        patch=(issuers.update_issuer, schemas.ISSUER),
        delete=issuers.delete_issuer,
    ),
    _Path(
        "issuer/{issuer_ref}/sign-intermediate",
        update=(intermediates.sign_intermediate, schemas.SIGN_INTERMEDIATE),
    ),
    _Path(
        "issuer/{issuer_ref}/sign-self-issued",
        sudo=True,
        update=(intermediates.sign_self_issued, schemas.SIGN_SELF_ISSUED),
    ),
    _Path("issuer/{issuer_ref}/revoke", update=revocation.revoke_issuer),
    # keys
    _Path("keys", list=key_requests.list_keys),
    _Path("keys/generate/{exported}", update=(key_requests.generate_key, schemas.NEW_KEY)),
    _Path("keys/import", update=(imports.import_key, schemas.BUNDLE | Fields("key_name"))),
    _Path(
        "key/{key_ref}",
        read=key_requests.read_key,
        update=(key_requests.update_key, Fields("key_name")),
        delete=key_requests.delete_key,
    ),
    # settings
    _Path("config/acme", read=config.read_acme),
    _Path("config/ca", update=(imports.import_bundle, schemas.BUNDLE)),
    _Path("config/issuers", read=issuers.read_default, update=(issuers.write_default, schemas.DEFAULT)),
    _Path(
        "config/keys",
        read=key_requests.read_default_key,
        update=(key_requests.write_default_key, Fields("default")),
    ),
    _Path("config/urls", read=config.read_config_urls, update=(config.write_config_urls, schemas.URLS)),
    _Path("config/cluster", read=config.read_cluster, update=(config.write_cluster, Fields("path aia_path"))),
    _Path("config/crl", read=config.read_crl, update=(config.write_crl, schemas.CRL)),
    _Path("config/auto-tidy", read=tidy.read_auto, update=(tidy.write_auto, schemas.AUTO_TIDY)),
    # certificates that were issued
    _Path("certs", list=(fetch.list_certificates, schemas.PAGE)),
    _Path("certs/revoked", list=(revocation.list_revoked, schemas.PAGE)),
    _Path("revoke", update=(revocation.revoke, schemas.REVOKE)),
    _Path("revoke-with-key", update=(revocation.revoke_with_key, schemas.REVOKE | Fields("private_key"))),
    _Path("files/{name*}", delete=owned.delete),
    _Path("crl/rotate", read=fetch.rotate_crl, update=fetch.rotate_crl),
    _Path("crl/rotate-delta", read=fetch.rotate_delta, update=fetch.rotate_delta),
    _Path("tidy", update=(tidy.start, schemas.TIDY)),
    _Path("tidy-status", read=tidy.read_status),
)


class PkiEngine(SpecialPaths):
    """The PKI engine of one mount. `work` runs RSA operations off the event loop; `tuned` returns the mount's
    TTLs.
    """

    def __init__(
        self,
        storage: EngineStorage,
        clock: Clock,
        entropy: Entropy,
        work: Executor = run_inline,
        tuned: Callable[[], Tuning] = Tuning,
    ) -> None:
        self.mount = PkiMount(storage, clock, entropy, work, tuned)

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        matched = ROUTES.find(request.path, request.operation)
        if matched is None:
            raise no_route(request.path)
        route, parameters = matched
        assert isinstance(route, _Path)
        await compared(self.mount.clock)

        async def answer(checked: SecretsRequest) -> SecretsResponse:
            verb = (
                SecretsOperation.UPDATE if checked.operation is SecretsOperation.CREATE else checked.operation
            )
            return await route.answers[verb](self.mount, checked, *parameters.values())

        try:
            return await matched.answer(request, answer)
        except errors.Sealed:
            self.mount.forget()
            raise

    async def exists(self, path: str) -> bool:
        """Returns True for every path: as in Vault, each write needs the `update` capability, never
        `create`.
        """
        return True

    def is_open(self, path: str, operation: SecretsOperation) -> bool:
        matched = ROUTES.find(path, operation)
        return matched is not None and matched.route.is_open and operation in matched.route.verbs

    def needs_sudo(self, path: str) -> bool:
        matched = ROUTES.find(path, SecretsOperation.UPDATE)
        return matched is not None and matched.route.sudo

    async def has_revoked(self, certificate: x509.Certificate) -> bool:
        return await revocation.is_revoked(self.mount, certificate)

    async def requested_by(self, marks: Set[str]) -> list[str]:
        return await requested_by(self.mount, marks)

    async def authorities_requested_by(self, marks: Set[str]) -> list[str]:
        return await requested_by(self.mount, set(authority_marks(marks)))

    async def requester(self, certificate: x509.Certificate) -> str:
        return await requester(self.mount, certificate)

    async def issuer_certificates(self) -> list[x509.Certificate]:
        authority = await self.mount.authority()
        return [authority.certificate(issuer) for issuer in authority.state.issuers.values()]

    async def tidy(self, now_ns: int) -> None:
        await tidy.run_if_due(self.mount)
