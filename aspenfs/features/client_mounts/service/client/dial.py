"""Opens a client's connection to one member: recognises the cluster by its CA, and then shows the token.
A login and a logout each have a connection of their own.

Only a login by certificate or a missed rotation loads an X.509 library, a third of a client's memory.
"""

import os
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.cluster.peers import addresses, frames
from aspenfs.cluster.peers.frames import PeerFrameType
from aspenfs.cluster.peers.tls_stream import Broken, TlsStream, strict_context
from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.core.credentials import ClientCredentials, fingerprint
from aspenfs.features.client_mounts.core.protocol import Attach, Attached, LoginAnswer, LoginRequest
from aspenfs.host import user_files
from aspenfs.limits import KIB, MIB, PEER_FRAME_BYTES_MAX, PEER_IDLE_MS
lazy from aspenfs.cluster.peers import endorsements
lazy from aspenfs.features.client_mounts.core import key_proof

FOREIGN: Final = "it belongs to another cluster, or the CA was rotated while this client was away"
_HANDSHAKE_S: Final = 2.5  # a member that is stopped still accepts connections
_ADMISSION_S: Final = 8.0  # an admission waits for a barrier, and for the calls of an earlier connection
_UNSENT_BYTES: Final = 256 * KIB


async def fetch_authorities(address: str, fingerprints: Sequence[bytes]) -> list[bytes]:
    """Returns the certificates of the CAs with these fingerprints, and of those that they have endorsed.
    Raises ForeignCluster if there is none.
    """

    async def ask(stream: TlsStream) -> tuple[tuple[bytes, ...], tuple[Any, ...]]:
        await stream.send([frames.encode_authorities_request()])
        payload, _ = await _answer(stream, PeerFrameType.AUTHORITIES)
        return frames.decode_authorities(payload)[1], frames.decode_endorsements(payload)

    stream, (offered, endorsed) = await _exchange(address, (), ask)
    stream.close()
    trusted = set(fingerprints)
    if endorsed and not trusted.issuperset(map(fingerprint, offered)):
        trusted = endorsements.follow(trusted, endorsed)
    if authorities := [certificate for certificate in offered if fingerprint(certificate) in trusted]:
        return authorities
    raise errors.ForeignCluster(FOREIGN)


async def attach(
    address: str, authorities: Sequence[bytes], greeting: Attach, certificate: Sequence[str] = ()
) -> tuple[TlsStream, Attached, Any]:
    """Returns the connection, the member's answer, and the frames that have come with that. `certificate` is
    empty, or the paths of a chain and its key.

    Raises the member's refusal, PeerUnreachable, or InvalidArgument if the certificate cannot be used.
    """

    async def ask(stream: TlsStream) -> tuple[Attached, list[bytes]]:
        signed = greeting._replace(**await _sign(stream, certificate))
        payload, more = await _greet(stream, PeerFrameType.ATTACH, signed, PeerFrameType.ATTACHED)
        attached = Attached(*frames.unpack(payload)[: len(Attached._fields)])
        if not set(attached.abilities).issuperset(protocol.REQUIRED_ABILITIES):
            raise errors.UpgradeNeeded(
                f"the member {attached.member} runs a release that is too old for this client: upgrade the "
                "cluster first, or install the members' release on this host"
            )
        return attached, more

    stream, (attached, more) = await _exchange(address, authorities, ask)
    with suppress(OSError):  # the first read reports it
        addresses.tune(stream.socket, unsent_bytes=_UNSENT_BYTES, silence_ms=PEER_IDLE_MS)
    return stream, attached, more


async def log_in(
    address: str, authorities: Sequence[bytes], request: LoginRequest, certificate: Sequence[str]
) -> LoginAnswer:
    """Returns a new token. Raises like `attach`."""

    async def ask(stream: TlsStream) -> LoginAnswer:
        signed = request._replace(**await _sign(stream, certificate))
        payload, _ = await _greet(stream, PeerFrameType.LOGIN, signed, PeerFrameType.LOGIN)
        return LoginAnswer(*frames.unpack(payload)[: len(LoginAnswer._fields)])

    stream, answer = await _exchange(address, authorities, ask)
    stream.close()
    return answer


async def log_out(address: str, fingerprints: Sequence[bytes], token: str) -> None:
    """Revokes a token. Raises like `attach`."""
    kind = PeerFrameType.LOGOUT
    authorities = await fetch_authorities(address, fingerprints)
    stream, _ = await _exchange(address, authorities, lambda stream: _greet(stream, kind, (token,), kind))
    stream.close()


async def _sign(stream: TlsStream, certificate: Sequence[str]) -> dict[str, Any]:
    """Returns the fields of a greeting that prove the certificate's key in this connection."""
    if not certificate:
        return {}

    def sign(binding: bytes) -> tuple[tuple[bytes, ...], bytes]:
        try:
            chain, key = (user_files.read_bytes(name, MIB) for name in certificate)
        except OSError as error:
            raise errors.InvalidArgument(f"{error.filename}: {error.strerror}") from None
        except errors.TooLarge as error:
            raise errors.InvalidArgument(str(error)) from None
        return key_proof.sign(chain, key, binding)

    chain, signature = await trio.to_thread.run_sync(sign, stream.binding(), abandon_on_cancel=True)
    return {"chain": chain, "signature": signature}


async def _greet(
    stream: TlsStream, kind: PeerFrameType, fields: Sequence[Any], wanted: PeerFrameType
) -> tuple[memoryview, list[bytes]]:
    """Sends a greeting, which has a secret, if the member's certificate is valid. Returns like `_answer`."""
    if stream.peer_expires_s() <= time.time():
        raise errors.PeerRefused("the member's certificate has expired according to this host's clock")
    await stream.send([frames.encode(kind, (protocol.MAGIC, (protocol.VERSION,), *fields))])
    try:
        return await _answer(stream, wanted)
    except errors.ProtocolError as error:
        raise errors.NotSupported(f"the member's release may be too old to serve clients: {error}") from None


async def check(given: ClientCredentials) -> ClientCredentials:
    """Returns credentials with the cluster's present addresses and CAs. Raises their refusal, or the last
    error if no member admits them.
    """
    greeting = Attach(os.urandom(protocol.ID_BYTES), given.token, given.export, socket.gethostname(), "")
    for address in given.addresses:
        try:
            stream, attached, _ = await attach(
                address, await fetch_authorities(address, given.fingerprints), greeting
            )
        except errors.AspenError as error:
            if isinstance(error, errors.AccessDenied) or address == given.addresses[-1]:
                raise
        else:
            stream.close()
            return given.with_contact([*attached.addresses, address], attached.authorities)
    raise AssertionError("credentials have at least one address")


async def _exchange[T](
    address: str, authorities: Sequence[bytes], ask: Callable[[TlsStream], Awaitable[T]]
) -> tuple[TlsStream, T]:
    """Connects and runs `ask`. Without `authorities` it accepts any server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the CA signs only for members
    if not authorities:
        context.verify_mode = ssl.CERT_NONE
    strict_context(context, b"".join(authorities))
    stream = TlsStream(await addresses.connect(addresses.parse(address)), context, server=False)
    try:
        with trio.move_on_after(_HANDSHAKE_S) as waiting:
            await stream.handshake()
            waiting.deadline += _ADMISSION_S
            return stream, await ask(stream)
        raise errors.PeerUnreachable("the member did not respond in time")
    except BaseException as error:
        stream.close()
        if isinstance(error, Broken):
            raise errors.PeerUnreachable(str(error)) from None
        raise


async def _answer(stream: TlsStream, wanted: PeerFrameType) -> tuple[memoryview, list[bytes]]:
    """Returns the payload of the next frame, and the frames that came with it. Raises a refusal."""
    first, *more = await stream.receive(PEER_FRAME_BYTES_MAX)
    kind, payload = frames.split(first)
    if kind == PeerFrameType.REFUSED:
        raise frames.decode_refusal(payload)
    if kind != wanted:
        raise errors.ProtocolError(f"unexpected frame of type {kind}")
    return payload, [bytes(frame) for frame in more]
