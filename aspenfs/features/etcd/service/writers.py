"""Names the writer of a request to etcd's API, whose clients share the server's connections to the daemon.

The check of a token records its holder here. The write that follows carries the same token, by which the
holder is looked up. So a request cannot claim to be another writer.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from aspenfs.control.command import Call, Command
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.access.core.writers import token_writer
from aspenfs.lru import Lru
from aspenfs.state_machine.history.attribution import Writer, WritingAs

_WITHOUT_LOGIN: Final = Writer(person="an etcd client")  # of an address that checks no credentials
_TOKENS_KEPT: Final = 8192  # far more than are checked between one request's check and its write


class EtcdWriters:
    def __init__(self) -> None:
        # The writer of each recently checked token, by the token's hash, which this process alone can make.
        self._writers: Lru[int, Writer] = Lru(_TOKENS_KEPT)
        self._names: Lru[int, str] = Lru(_TOKENS_KEPT)  # this has their names for `aspen top`, likewise

    def note(self, identity: CallerIdentity) -> None:
        """Remembers a caller whose token is valid."""
        self._writers.keep(hash(identity.shown), token_writer(identity))
        self._names.keep(hash(identity.shown), identity.token_name)

    def name_of(self, token: str) -> str:
        """Returns the name of a token that was valid at a recent check, and "" for any other."""
        return self._names.get(hash(token)) or ""

    def attributed(self, command: Command) -> Command:
        """Returns `command` as one that writes as the holder of its request's token."""

        async def handle(call: Call) -> Any:
            with WritingAs(self._writer_of(call.params)):
                return await command.handler(call)

        def at_once(params: Mapping[str, Any], client: bytes, done: Callable[[Any], None]) -> bool:
            with WritingAs(self._writer_of(params)):
                return command.fast_path is not None and command.fast_path(params, client, done)

        return command._replace(handler=handle, fast_path=at_once)

    def _writer_of(self, params: Mapping[str, Any]) -> Writer | None:
        token = params.get("token")
        return self._writers.get(hash(token)) if token else _WITHOUT_LOGIN
