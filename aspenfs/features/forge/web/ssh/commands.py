"""Answers sshd's questions about keys, and dispatches the commands that clients send."""

import base64
import logging
import re
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.ssh_keys import fingerprint_of
from aspenfs.features.forge.core.names import check_repository
from aspenfs.features.forge.core.policy import GIT, PIJUL
from aspenfs.features.forge.pijul import remote
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.web.smart.exchange import reason
from aspenfs.features.forge.web.smart.receive_pack import renamed_note
from aspenfs.features.forge.web.ssh import lfs_transfer
from aspenfs.features.forge.web.ssh.session import SshSession
from aspenfs.features.forge.web.ssh.transfers import GitTransfers
from aspenfs.host import descriptors
from aspenfs.monitoring.entrances import EntranceRequest, Requester

log = logging.getLogger(__name__)

SESSIONS_MAX: Final = 512
PERSON_SESSIONS_MAX: Final = 64
COMMAND_CHARS_MAX: Final = 1000
MAJORITY_S: Final = 3  # a lookup waits so long for a barrier


class SshCommand(NamedTuple):
    """`run` gets the session, the visitor, a repository that it may read, and `words` further words."""

    run: Callable[..., Awaitable[None]]
    words: int = 0
    checks_itself: bool = False  # so that no recheck cancels its commit
    kind: str = GIT


class SshCommands:
    def __init__(self, service: ForgeService) -> None:
        self._service = service
        git = GitTransfers(service)
        self._commands: Mapping[str, SshCommand] = {
            "git-upload-pack": SshCommand(git.fetch),
            "git-receive-pack": SshCommand(git.push, checks_itself=True),
            "git-upload-archive": SshCommand(git.archive),
            "git-lfs-transfer": SshCommand(lfs_transfer.transfer, 1),
            "git-lfs-authenticate": SshCommand(lfs_transfer.authenticate, 1),
            "pijul": SshCommand(remote.converse, kind=PIJUL),
        }
        self._sessions = Counter[str]()
        self._sessions_max = descriptors.connections_max(SESSIONS_MAX)

    async def serve(self, stream: trio.abc.Stream) -> None:
        """Serves one connection of the account that this host trusts to name keys."""
        assert self._service.host.ssh.settings is not None
        session = SshSession(self._service, self._service.host.ssh.settings, stream)
        with suppress(errors.Closed):
            try:
                await session.begin()
                with self._observed(session) as request:
                    await (self._look_up(session) if session.is_lookup else self._run(session, request))
            except errors.AspenError as error:
                await session.say(f"aspenfs: {reason(error)}")
                await session.exit(1)
            else:
                await session.exit(0)

    @contextmanager
    def _observed(self, session: SshSession) -> Iterator[EntranceRequest]:
        """Times a session for the metrics and `aspen top`. `_run` adds its person and its command."""
        entrances = self._service.resources.entrances
        failure = None
        key = "ssh", "lookup" if session.is_lookup else "other", ""
        request = entrances.begin(key, Requester(address=session.remote or "sshd"))
        try:
            yield request
        except Exception as error:
            failure = error
            raise
        finally:
            entrances.end(request, failure)

    async def _look_up(self, session: SshSession) -> None:
        """Prints the line of authorized_keys for a key, or nothing, so that ssh offers its next key.

        A known key passes even if its owner is disabled or this host cannot serve: the session says why.
        """
        store = self._service.forge.store
        with trio.move_on_after(MAJORITY_S), suppress(errors.ClusterError):
            await store.barrier()
        try:
            holder = await session.certified()
        except errors.AccessDenied:
            return  # anybody can offer one
        except (errors.NotPermitted, errors.InvalidArgument, errors.Sealed) as error:
            log.info("ssh: certificate refused: %s", reason(error))
            return
        if holder is not None:
            line = f'restrict,cert-authority,principals="{holder.id}" {holder.authority}\n'
            await session.write(line.encode())
        elif IdentityIndex(store).key_owner(fingerprint_of(session.key)):
            await session.write(
                b"restrict %b %b\n" % (session.key_type.encode(), base64.b64encode(session.key))
            )

    async def _run(self, session: SshSession, request: EntranceRequest) -> None:
        visitor = await session.visitor()
        request.requester = request.requester._replace(name=reason(visitor.who.name))
        if not session.command:
            await session.say(
                f"Hello {reason(visitor.who.name)}! You have signed in with {visitor.who.token}. "
                "This account serves git, and has no shell."
            )
            return
        verb, name, more = self._parse(session.command)
        command = self._commands[verb]
        request.key = ("ssh", verb, "")
        with self._counted(visitor.who.name):
            repository = visitor.find(name)
            repository.settings.check_kind(command.kind)
            if repository.settings.name != name and command.kind == GIT:  # Pijul fails on any message
                await session.say(f"aspenfs: {renamed_note(repository)}")
            async with nullcontext() if command.checks_itself else visitor.lasting(repository):
                await command.run(session, visitor, repository, *more)

    def _parse(self, text: str) -> tuple[str, str, list[str]]:
        """Returns the command, the name of the repository, and the other words. No shell ever sees them."""
        text = remote.COMMAND.sub("pijul ", text[:COMMAND_CHARS_MAX])
        with suppress(ValueError, KeyError):
            verb, path, *more = shlex.split(re.sub("^git ", "git-", text))
            if len(more) == self._commands[verb].words:
                return verb, check_repository(path.removeprefix("~/").strip("/")), more
        raise errors.NotSupported(f"this account has no shell; it runs only {', '.join(self._commands)}")

    @contextmanager
    def _counted(self, person: str) -> Iterator[None]:
        sessions = self._sessions
        person_max = min(PERSON_SESSIONS_MAX, self._sessions_max // 2)
        if sessions.total() >= self._sessions_max or sessions[person] >= person_max:
            raise errors.Overloaded(
                f"this host has too many SSH sessions (limit {person_max} for each person, "
                f"{self._sessions_max} in all): try again, or use another host"
            )
        sessions[person] += 1
        try:
            yield
        finally:
            sessions -= Counter([person])  # in place; it also drops a count of 0
