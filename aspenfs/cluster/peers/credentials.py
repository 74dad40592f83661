"""This node's TLS credentials: its key, its certificate and the trusted CAs, in the state directory.

Belongs here: making, reading and replacing those files, and building TLS contexts from them. Not here: the
certificates' contents (`ca.py`), when they are renewed (`certificate_manager.py`).

    node.key   this node's private key; generated locally and never sent
    node.crt   its certificate, signed by a CA of ca.crt; written last, so it marks a complete set
    ca.crt     the trusted CAs: one, or two during a rotation
    ca.key     the keys of those CAs; on voters only
"""

import ssl
from collections.abc import Iterable, Sequence, Set
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from aspenfs.cluster.peers import ca
from aspenfs.cluster.peers.ca import ClusterCa, NodeName
from aspenfs.cluster.peers.tls_stream import strict_context
from aspenfs.errors import Corrupt, InvalidArgument
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.seams import Clock, Entropy

_ADVICE = "join the cluster again with a new ticket and an empty directory"


class NodeCredentials(NamedTuple):
    """This node's certificate and trusted CAs. OpenSSL reads the key from its file in `directory`."""

    directory: Path
    name: NodeName
    certificate: x509.Certificate
    bundle: tuple[x509.Certificate, ...]

    def server_context(self) -> ssl.SSLContext:
        """Returns the TLS context for accepting. A client without a certificate may connect, but only to
        join.
        """
        context = _strict(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), self.bundle)
        context.verify_mode = ssl.CERT_OPTIONAL
        context.num_tickets = 0  # a resumed session would not look at certificates again
        self._show(context)
        return context

    def client_context(self) -> ssl.SSLContext:
        """Returns the TLS context for connecting. The caller must check the node named in the peer's
        certificate.
        """
        context = client_context(self.bundle)
        self._show(context)
        return context

    def _show(self, context: ssl.SSLContext) -> None:
        """Makes `context` present this node's certificate."""
        context.load_cert_chain(
            self.directory / identity.NODE_CERTIFICATE_FILE, self.directory / identity.NODE_KEY_FILE
        )


def client_context(bundle: Sequence[x509.Certificate]) -> ssl.SSLContext:
    """Returns a TLS client context without a certificate. It trusts `bundle`, or any server if that
    is empty.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    if not bundle:
        context.verify_mode = ssl.CERT_NONE
    return _strict(context, bundle)


def _strict(context: ssl.SSLContext, bundle: Sequence[x509.Certificate]) -> ssl.SSLContext:
    return strict_context(context, b"".join(map(ca.der, bundle)))


def load(directory: Path) -> NodeCredentials | None:
    """Loads and cross-checks the credentials in `directory`; returns None if it has no certificate.

    Raises IdentityLost if the log is not the certified one, Corrupt if the files do not fit together.
    """
    path = directory / identity.NODE_CERTIFICATE_FILE
    certificate = _certificate(path)
    if certificate is None:
        return None
    name = ca.name_of(certificate)
    here = identity.read(directory)
    if name is None or here is None or (name.cluster_id, name.node_id) != (here.cluster_id, here.node_id):
        raise Corrupt(
            str(path), 0, f"the certificate does not match the node in {identity.FILE_NAME}", _ADVICE
        )
    identity.check_log_id(directory, name.log_id)
    key = node_key(directory)
    if key is None or ca.key_fingerprint(key.public_key()) != ca.fingerprint(certificate):
        raise Corrupt(str(path), 0, f"{identity.NODE_KEY_FILE} does not match the certificate", _ADVICE)
    bundle = load_bundle(directory)
    if ca.issued_by(certificate, bundle) is None:
        raise Corrupt(
            str(path), 0, f"the certificate is not signed by any CA in {identity.CA_BUNDLE_FILE}", _ADVICE
        )
    return NodeCredentials(directory, name, certificate, tuple(bundle))


def establish(directory: Path, clock: Clock, entropy: Entropy) -> NodeCredentials:
    """Loads the credentials, or creates them with a new CA for a node that is alone and has none.

    The directory must have an identity. After a crash at any step, the next call continues.
    """
    existing = load(directory)
    if existing is not None:
        return existing
    here = identity.read(directory)
    assert here is not None, "a node without an identity"
    name = NodeName(here.cluster_id, here.node_id, identity.create_log_id(directory, entropy))
    authority = _authority(directory, here, clock)
    key = make_node_key(directory)
    certificate = ca.sign(authority, key.public_key(), name, clock.time_ns())
    return install(directory, certificate, [authority.certificate])


def _authority(directory: Path, here: NodeIdentity, clock: Clock) -> ClusterCa:
    """Returns the first CA whose key is in `directory`, or creates and stores a new one."""
    existing = authorities(directory)
    if existing:
        return existing[0]
    authority = ca.new_authority(here.name, clock.time_ns())
    identity.write_file(directory / identity.CA_KEY_FILE, ca.keys_pem([authority.key]))
    identity.write_file(directory / identity.CA_BUNDLE_FILE, ca.bundle_pem([authority.certificate]))
    return authority


def install(
    directory: Path, certificate: x509.Certificate, bundle: Sequence[x509.Certificate]
) -> NodeCredentials:
    """Stores this node's certificate and the trusted CAs, and returns the new credentials.

    Raises InvalidArgument, without a change, if the certificate is not this node's or not signed by one of
    the CAs.
    """
    key = node_key(directory)
    name = ca.name_of(certificate)
    if key is None or ca.key_fingerprint(key.public_key()) != ca.fingerprint(certificate) or name is None:
        raise InvalidArgument("the certificate is not for this node")
    if ca.issued_by(certificate, bundle) is None:
        raise InvalidArgument("none of the CAs signed the certificate")
    # The CAs are written first. A crash in between leaves the old certificate, which stays valid as long
    # as the caller has kept its CA in `bundle`.
    trust(directory, bundle)
    path = directory / identity.NODE_CERTIFICATE_FILE
    identity.write_file(path, ca.bundle_pem([certificate]))
    return NodeCredentials(directory, name, certificate, tuple(bundle))


def trust(directory: Path, bundle: Sequence[x509.Certificate]) -> None:
    """Replaces ca.crt with `bundle`. Existing TLS contexts are not affected."""
    identity.write_file(directory / identity.CA_BUNDLE_FILE, ca.bundle_pem(bundle))


def load_bundle(directory: Path) -> list[x509.Certificate]:
    """Returns the trusted CAs, or [] if ca.crt is missing. Raises Corrupt if it is malformed."""
    path = directory / identity.CA_BUNDLE_FILE
    try:
        return ca.load_bundle(path.read_bytes())
    except FileNotFoundError:
        return []
    except InvalidArgument as error:
        raise Corrupt(str(path), 0, str(error), _ADVICE) from error


def make_node_key(directory: Path) -> ec.EllipticCurvePrivateKey:
    """Returns this node's private key, and creates it first if there is none."""
    key = node_key(directory)
    if key is None:
        pem = ca.new_key()
        identity.write_file(directory / identity.NODE_KEY_FILE, pem)
        key = ca.load_key(pem)
    return key


def node_key(directory: Path) -> ec.EllipticCurvePrivateKey | None:
    path = directory / identity.NODE_KEY_FILE
    try:
        return ca.load_key(path.read_bytes())
    except FileNotFoundError:
        return None
    except InvalidArgument as error:
        raise Corrupt(str(path), 0, str(error), _ADVICE) from error


def authorities(directory: Path) -> list[ClusterCa]:
    """Returns the CAs of ca.crt whose keys this node has, in that file's order. Raises Corrupt."""
    keys = _authority_keys(directory)
    return [
        ClusterCa(keys[ca.fingerprint(certificate)], certificate)
        for certificate in load_bundle(directory)
        if ca.fingerprint(certificate) in keys
    ]


def add_authority_keys(directory: Path, keys: Iterable[ec.EllipticCurvePrivateKey]) -> None:
    """Adds keys to ca.key. Raises Corrupt if that file is malformed."""
    held = _authority_keys(directory)
    added = {ca.key_fingerprint(key.public_key()): key for key in keys}
    if not added.keys() <= held.keys():
        _write_authority_keys(directory, {**held, **added})


def keep_authority_keys(directory: Path, fingerprints: Set[bytes]) -> None:
    """Removes all other keys from ca.key, and the file if none remains. Raises Corrupt if it is malformed."""
    held = _authority_keys(directory)
    remaining = {fingerprint: key for fingerprint, key in held.items() if fingerprint in fingerprints}
    if not remaining:
        identity.remove_file(directory / identity.CA_KEY_FILE)
    elif len(remaining) < len(held):
        _write_authority_keys(directory, remaining)


_Keys = dict[bytes, ec.EllipticCurvePrivateKey]  # by fingerprint


def _authority_keys(directory: Path) -> _Keys:
    path = directory / identity.CA_KEY_FILE
    try:
        keys = ca.load_keys(path.read_bytes())
    except FileNotFoundError:
        return {}
    except InvalidArgument as error:
        raise Corrupt(str(path), 0, str(error), "copy it from another voter's state directory") from error
    return {ca.key_fingerprint(key.public_key()): key for key in keys}


def _write_authority_keys(directory: Path, keys: _Keys) -> None:
    identity.write_file(directory / identity.CA_KEY_FILE, ca.keys_pem(keys.values()))


def _certificate(path: Path) -> x509.Certificate | None:
    try:
        certificates = ca.load_bundle(path.read_bytes())
    except FileNotFoundError:
        return None
    except InvalidArgument as error:
        raise Corrupt(str(path), 0, str(error), _ADVICE) from error
    return certificates[0]
