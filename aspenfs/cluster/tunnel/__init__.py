"""Carries connections over Iroh's QUIC, in a process of its own.

Iroh has its own process because its bindings are alpha software with threads, take four to five times the CPU
of TLS over TCP for a round trip, and contain a port mapper. TLS runs inside QUIC, at the price of encrypting
twice: Iroh's keys would otherwise be a second identity, with their own admission, removal and rotation.

Each TLS connection is a QUIC connection with one stream, under the ALPN `aspen-tunnel/1`. Sharing a QUIC
connection would save a handshake, but it would need its own detection of a peer that has restarted or moved.
As it is, a link ends after its 4 s of silence, and the next one begins afresh. For forwards, which send no
pings, the dialling tunnel ends a connection after 7 s without a packet.

A dialling endpoint gets a new key in each tunnel, so a copy of a member does not attract the original's
connections. Iroh may ask the local router for a port, so tests run it in network namespaces without a way
out.
"""
