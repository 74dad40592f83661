"""Decoder: how a tree turns the changes of its rows into events (`TreeRecord.events`)."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from aspenfs.events.stream.envelope import Event
from aspenfs.kv.journal import Entry


class Decoder(NamedTuple):
    """`decode` gets an entry with only those changes whose keys begin with one of `rows`. It must give as
    many events, in the same order, on every node and at any later time: positions count them.

    The types and subjects of its events begin with one of `types` and `subjects`, so followers of other
    events skip it. `forget` gives back its memory when nobody reads."""

    rows: tuple[bytes, ...]
    types: tuple[str, ...]
    subjects: tuple[str, ...]
    decode: Callable[[Entry], Awaitable[Sequence[Event]]]
    forget: Callable[[], None] = lambda: None
