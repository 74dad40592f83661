"""A parsed, read-only view of a mount's issuers and keys at one revision.

It looks up issuers and keys, builds chains, and supplies the extensions that an issuer adds to each
certificate. The stored form is in `state.py`; `issuers.py`, `generate.py` and `config.py` change it.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

from cryptography import x509
from cryptography.x509.oid import AuthorityInformationAccessOID as Access

from aspenfs import errors
from aspenfs.crypto.pem import has_signed
from aspenfs.features.secrets.core.pki import constraints
from aspenfs.features.secrets.core.pki.keys import PrivateKey, load_trusted
from aspenfs.features.secrets.core.pki.state import Issuer, IssuerUrls, PkiKey, PkiState

DEFAULT: Final = "default"


class PkiAuthority:
    """A mount's `state` at `revision`. It is immutable, except for its caches of parsed certificates and
    keys.
    """

    def __init__(self, state: PkiState, revision: int) -> None:
        self.state = state
        self.revision = revision
        self._certificates: dict[str, x509.Certificate] = {}
        self._private_keys: dict[str, PrivateKey] = {}
        self._chains: dict[str, Sequence[Issuer]] = {}
        self._constraints: dict[str, Sequence[x509.NameConstraints]] = {}
        self._extensions: dict[str, list[x509.Extension[Any]]] = {}

    # --- finding ---

    def issuer(self, reference: str) -> Issuer:
        """Returns the issuer with this id or name, or the default one for `default`. Raises NotFound."""
        state = self.state
        if reference == DEFAULT:
            if not state.default_issuer:
                raise errors.NotFound("no default issuer currently configured")
            return state.issuers[state.default_issuer]
        return _find_by_reference(state.issuers, reference, "issuer")

    def key(self, reference: str) -> PkiKey:
        """Returns the key with this id or name, or the default one for `default`. Raises NotFound."""
        state = self.state
        if reference == DEFAULT:
            if not state.default_key:
                raise errors.NotFound("no default key currently configured")
            return state.keys[state.default_key]
        return _find_by_reference(state.keys, reference, "key")

    def key_for(self, public: bytes) -> PkiKey | None:
        """Returns the stored key with this SubjectPublicKeyInfo, or None."""
        return next((key for key in self.state.keys.values() if key.public == public), None)

    def signing(self, reference: str, usage: str = "issuing-certificates") -> Issuer:
        """Returns an issuer to sign with. Raises InvalidArgument if it is missing, lacks `usage`, or has no
        private key.
        """
        try:
            issuer = self.issuer(reference)
        except errors.NotFound as error:
            raise errors.InvalidArgument(
                f"could not fetch the CA certificate (was one set?): {error}"
            ) from None
        if usage not in issuer.usage:
            raise errors.InvalidArgument(
                f"error while attempting to use issuer {issuer.id}: usage {usage} is not allowed"
                + (", since it was revoked" if issuer.revoked_s else "")
            )
        if not issuer.key_id:
            raise errors.InvalidArgument(
                f"unable to fetch corresponding key for issuer {issuer.id}; "
                "unable to use this issuer for signing"
            )
        return issuer

    # --- parsed once ---

    def certificate(self, issuer: Issuer) -> x509.Certificate:
        certificate = self._certificates.get(issuer.id)
        if certificate is None:
            certificate = self._certificates[issuer.id] = x509.load_der_x509_certificate(issuer.der)
        return certificate

    def private_key(self, issuer: Issuer) -> PrivateKey:
        return self.private_key_of(self.state.keys[issuer.key_id])

    def private_key_of(self, key: PkiKey) -> PrivateKey:
        private_key = self._private_keys.get(key.id)
        if private_key is None:
            private_key = self._private_keys[key.id] = load_trusted(key.der)
        return private_key

    def chain(self, issuer: Issuer) -> Sequence[Issuer]:
        """Returns `issuer` followed by its ancestors, as far as this mount has them."""
        chain = self._chains.get(issuer.id)
        if chain is None:
            chain = self._chains[issuer.id] = self._chain(issuer)
        return chain

    def _chain(self, issuer: Issuer) -> Sequence[Issuer]:
        if issuer.manual_chain:
            return [self.state.issuers[id] for id in issuer.manual_chain if id in self.state.issuers]
        chain = [issuer]
        last = self.certificate(issuer)
        while not has_signed(last, last):  # a root ends the chain, also if another one has signed its key
            parent = self.parent(last)
            if parent is None or parent in chain:
                break
            chain.append(parent)
            last = self.certificate(parent)
        return chain

    def parent(self, certificate: x509.Certificate) -> Issuer | None:
        """Returns the issuer of this mount that signed `certificate`, or None. One with a private key is
        preferred.
        """
        signers = [i for i in self.state.issuers.values() if has_signed(self.certificate(i), certificate)]
        return max(signers, key=lambda issuer: bool(issuer.key_id), default=None)

    def constraints(self, issuer: Issuer) -> Sequence[x509.NameConstraints]:
        """Returns the name constraints of every certificate in the chain of `issuer`."""
        limits = self._constraints.get(issuer.id)
        if limits is None:
            per_issuer = [constraints.from_certificate(self.certificate(link)) for link in self.chain(issuer)]
            limits = self._constraints[issuer.id] = [limit for limit in per_issuer if limit is not None]
        return limits

    # --- what it puts into each certificate ---

    def extensions(self, issuer: Issuer) -> list[x509.Extension[Any]]:
        """Returns the extensions that `issuer` adds to each certificate: its key identifier and its URLs."""
        extensions = self._extensions.get(issuer.id)
        if extensions is None:
            identifier = x509.AuthorityKeyIdentifier(key_identifier(self.certificate(issuer)), None, None)
            extensions = [_plain(identifier), *url_extensions(self.urls(issuer))]
            self._extensions[issuer.id] = extensions
        return extensions

    def urls(self, issuer: Issuer | None) -> IssuerUrls:
        """Returns the issuer's URLs, or else the mount's, with templates expanded."""
        urls = issuer.urls if issuer is not None and issuer.urls else self.state.urls
        if not urls.templating:
            return urls
        known = {"issuer_id": issuer.id if issuer else "", "cluster_path": self.state.path}
        known["cluster_aia_path"] = self.state.aia_path

        def filled(texts: Sequence[str]) -> Sequence[str]:
            return [url for text in texts if (url := _expand_url(text, known))]

        return IssuerUrls(
            filled(urls.issuing_certificates),
            filled(urls.crl_distribution_points),
            filled(urls.delta_crl_distribution_points),
            filled(urls.ocsp_servers),
        )


def _find_by_reference[Named: (Issuer, PkiKey)](
    those: Mapping[str, Named], reference: str, noun: str
) -> Named:
    named = those.get(reference) or next(
        (candidate for candidate in those.values() if candidate.name == reference), None
    )
    if named is None or not reference:
        raise errors.NotFound(f"unable to find PKI {noun} for reference: {reference}")
    return named


def _expand_url(template: str, known: Mapping[str, str]) -> str:
    """Expands the placeholders of a URL template. Returns "" if one of them has no value."""
    for name, value in known.items():
        if (place := "{{" + name + "}}") in template:
            if not value:
                return ""
            template = template.replace(place, value)
    return template


def key_identifier(certificate: x509.Certificate) -> bytes:
    """Returns the key identifier by which issued certificates refer to this issuer (RFC 5280 §4.2.1.1)."""
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
    except x509.ExtensionNotFound:
        return x509.SubjectKeyIdentifier.from_public_key(certificate.public_key()).digest


def signer_id(name: x509.Name, identifier: bytes) -> str:
    """Returns the id shared by all issuers with this name and key. Verifiers treat them as one, so they share
    a CRL.
    """
    return hashlib.sha256(name.public_bytes() + identifier).hexdigest()[:32]


def url_extensions(urls: IssuerUrls) -> list[x509.Extension[Any]]:
    places = [
        x509.AccessDescription(method, x509.UniformResourceIdentifier(url))
        for method, addresses in (
            (Access.OCSP, urls.ocsp_servers),
            (Access.CA_ISSUERS, urls.issuing_certificates),
        )
        for url in addresses
    ]
    extensions: list[x509.Extension[Any]] = []
    if places:
        extensions.append(_plain(x509.AuthorityInformationAccess(places)))
    if urls.crl_distribution_points:
        extensions.append(_plain(x509.CRLDistributionPoints(_points(urls.crl_distribution_points))))
    if urls.delta_crl_distribution_points:
        extensions.append(_plain(x509.FreshestCRL(_points(urls.delta_crl_distribution_points))))
    return extensions


def _points(urls: Sequence[str]) -> list[x509.DistributionPoint]:
    return [x509.DistributionPoint([x509.UniformResourceIdentifier(url)], None, None, None) for url in urls]


def _plain(value: x509.ExtensionType) -> x509.Extension[Any]:
    """Returns an extension that is not critical."""
    return x509.Extension(value.oid, False, value)


def expiry_s(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_after_utc.timestamp())
