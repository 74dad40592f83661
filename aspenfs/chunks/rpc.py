"""The control methods `chunks.*`, and the object stores' part of a node's status.

A move only changes the target in the settings. The leader does the work (`chunks/objects/`), so it continues
without the client. No answer contains a key or a credential.

    chunks.status
        items   nil every second, as all `chunks.*`
        result  the fields of `aspen chunks status --json`, without problems
    chunks.move, chunks.login, chunks.relocate
        params  url, endpoint, region, login: AWS variables by name; force
        result  nil; the URL; the old address. Errors BucketRefused, BucketUnavailable, BucketFull, NotFound
    chunks.abandon
        params  url of a former store that fails
        result  nil. Errors NotFound, InvalidArgument
    chunks.set, chunks.logout
        params  for the first, any of upload, cache_bytes, keep_until_ns (only 0)
        result  nil
    chunks.check
        params  quick, cluster
        items   findings, as `check`
        result  {objects}; empty without an object store
"""

import logging
import shlex
import shutil
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, get_args

import trio

from aspenfs import errors
from aspenfs.chunks.bucket import logins, ownership, settings
from aspenfs.chunks.bucket.buckets import Buckets
from aspenfs.chunks.bucket.logins import Login
from aspenfs.chunks.bucket.port import BucketAddress, parse_url
from aspenfs.chunks.bucket.probes import BucketProbes
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.chunks.bucket.settings import KEY_BYTES, LOCAL, BucketPlace, ChunkSettings, Upload
from aspenfs.chunks.objects import rows
from aspenfs.chunks.objects.service import ObjectService
from aspenfs.cluster.members import manager
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.control.command import Call, Command
from aspenfs.control.keepalive import with_keepalive
from aspenfs.host.loop import recurring
from aspenfs.host.state_directory import identity
from aspenfs.limits import CACHE_BYTES_MIN, MIB
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.seams import Entropy, PeerRequests

log = logging.getLogger(__name__)

ROOM: Final = "chunks.room"  # between nodes: nil; the answer: the bytes of chunks that the disk could hold
MISSING: Final = "chunks.missing"  # between nodes: nil; the answer: see `ObjectService.missing`
_ANSWER_S: Final = 5.0
_REMOVAL_POLL_S: Final = 1.0


class ChunksControl:
    """The handlers of the methods `chunks.*`. A *place* is a prefix in a bucket that the settings list."""

    def __init__(
        self,
        *,
        store: NodeStore,
        buckets: Buckets,
        objects: ObjectService,
        peers: PeerRequests,
        directory: Path,
        entropy: Entropy,
        name_of: Callable[[int], str],
        was_removed: Callable[[], bool],
    ) -> None:
        self._store = store
        self._buckets = buckets
        self._objects = objects
        self._directory = directory
        self._entropy = entropy
        self._name_of = name_of
        self._peers = peers
        self._was_removed = was_removed
        peers.handle(ROOM, self._room)
        peers.handle(MISSING, self._missing)
        self._saving = trio.CapacityLimiter(1)
        self.probes = BucketProbes(store, buckets, peers, self.used)
        self.commands = {
            "chunks.status": Command(with_keepalive(self._status)),
            "chunks.move": Command(with_keepalive(self._move), audited=True),
            "chunks.set": Command(with_keepalive(self._set), audited=True),
            "chunks.login": Command(with_keepalive(self._login), audited=True),
            "chunks.logout": Command(with_keepalive(self._logout), audited=True),
            "chunks.relocate": Command(with_keepalive(self._relocate), audited=True),
            "chunks.abandon": Command(with_keepalive(self._abandon), audited=True),
        }

    async def run(self) -> None:
        """Probes the object stores, and deletes the saved logins if this node is removed, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.probes.run)
            nursery.start_soon(recurring.OBJECTS.repeat, _REMOVAL_POLL_S, self.log_out_if_removed)

    async def log_out_if_removed(self) -> None:
        """Deletes the saved credentials of a removed node, so that it can no longer delete objects."""
        if (self._directory / logins.FILE_NAME).exists() and self._was_removed():
            await self._logout()
            log.info("deleted %s: this node was removed from the cluster", logins.FILE_NAME)

    # --- status ---

    def used(self) -> list[int]:
        """Returns the ids of the places in use: the target, and the others that still have objects."""
        current = self._buckets.settings
        return [place for place in current.places if place == current.target or self._totals(place)[0]]

    def _totals(self, place: int) -> tuple[int, int]:
        """Returns the number of a place's objects, and their bytes."""
        with suppress(errors.Diverged, errors.Corrupt):  # the status must work without the state
            return rows.totals(self._store, place)
        return 0, 0

    def problems(self) -> list[ClusterProblem]:
        texts = self.probes.failures
        if not texts and self._objects.failure is not None:
            texts = [str(self._objects.failure)]
        problems: list[ClusterProblem] = []
        for text in texts:
            cause, _, advice = text.partition("; ")
            problems.append(conditions.OBJECT_STORE_FAILING(f"object store: {cause}", advice))
        return problems

    def summary(self) -> dict[str, Any]:
        """Returns the field `chunks` of the node's status, or {} if the cluster uses no object store."""
        return {"chunks": self._described()} if self.used() else {}

    def _described(self) -> dict[str, Any]:
        current = self._buckets.settings
        stores = []
        for place in self.used():
            address = current.places[place].address
            count, size = self._totals(place)
            stores.append(
                {
                    "url": address.url,
                    "endpoint": address.endpoint,
                    "region": address.region,
                    "is_target": place == current.target,
                    "read_only": not self._buckets.owns(place),
                    "objects": count,
                    "bytes": size,
                }
            )
        return {
            "target": "local" if current.target == LOCAL else current.places[current.target].address.url,
            "upload": current.upload,
            "keep_until_ns": current.keep_until_ns,
            "stores": stores,
        }

    async def _status(self, call: Call) -> dict[str, Any]:
        progress = await self._objects.progress()
        figures = self._objects.figures()
        is_all_on_disks = self._buckets.settings.target == LOCAL and not progress.left
        status = self._described()
        if is_all_on_disks:
            status["incomplete"] = await self._incomplete()
        return status | {
            "chunks": progress.chunks,
            "moved": progress.moved,
            "left": progress.left,
            "cached_bytes": figures.get("objects_cache_bytes"),
            "cache_bytes": figures.get("objects_cache_limit_bytes"),
        }

    async def _incomplete(self) -> list[dict[str, Any]]:
        """Returns the members that lack chunks or do not answer.

        There may be some after a move to the disks, which waits only for a majority.
        """
        nodes = [manager.unpack(row.value).node for _, row in self._store.range(manager.PREFIX, manager.END)]
        missing: dict[int, int | None] = dict.fromkeys(nodes)

        async def ask(node: int) -> None:
            with suppress(errors.AspenError):
                if node == self._store.node_id:
                    missing[node] = await self._objects.missing()
                else:
                    missing[node] = await self._peers.request(node, MISSING, None, timeout_s=_ANSWER_S)

        async with trio.open_nursery() as nursery:
            for node in missing.keys() & {self._store.node_id, *self._peers.connected()}:
                nursery.start_soon(ask, node)
        return [
            {"name": self._name_of(node), "missing": count} for node, count in missing.items() if count != 0
        ]

    async def _missing(self, sender: int, body: object) -> int | None:
        return await self._objects.missing()

    async def failing_members(self, place: int) -> list[tuple[str, str]]:
        """Returns (name, cause) for each connected member that cannot use a place."""
        causes = await self.probes.probe_everywhere(place)
        return [(self._name_of(node), cause) for node, cause in causes.items()]

    # --- settings ---

    async def _move(self, call: Call) -> None:
        """Handles `chunks.move`: sets the target to the disks, or to a bucket that the members can use."""
        await self._store.barrier()
        target = LOCAL
        if call.params.get("url") != "local":
            place = await self._claimed(address_in(call.params), login_in(call.params))
            if failing := await self.failing_members(place.id):
                names = ", ".join(name for name, _ in failing)
                causes = "\n".join(f"  {name}: {cause}" for name, cause in failing)
                raise errors.BucketRefused(
                    f"cannot start the move: run `aspen chunks login {shlex.quote(place.address.url)}` on "
                    f"{names}, then repeat this command\n{causes}"
                )
            target = place.id
        elif self._buckets.settings.target != LOCAL and not call.params.get("force"):
            await self._check_room()
        await settings.change(self._store, lambda latest: replace(latest, target=target))

    async def _check_room(self) -> None:
        """Raises TooLarge if the objects would not fit on the disk of a reachable member."""
        needed = sum(self._totals(place)[1] for place in self.used())
        rooms = {self._store.node_id: await self._room(self._store.node_id, None)}
        for node in sorted(self._peers.connected()):
            with suppress(errors.AspenError):
                rooms[node] = await self._peers.request(node, ROOM, None, timeout_s=_ANSWER_S)
        too_small = [
            f"{self._name_of(node)} has {room // MIB:,} MiB" for node, room in rooms.items() if room < needed
        ]
        if too_small:
            raise errors.TooLarge(
                f"every host needs space for {needed // MIB:,} MiB of objects, but {', '.join(too_small)}; "
                "free some space, or use --force if much of that is deleted data"
            )

    async def _room(self, sender: int, body: object) -> int:
        """Answers ROOM: the free bytes of this disk, plus those that cached chunks take already."""
        return shutil.disk_usage(self._directory).free + self._objects.figures().get("objects_cache_bytes", 0)

    async def _claimed(self, address: BucketAddress, login: Login) -> BucketPlace:
        """Claims the prefix at `address` for this cluster, and returns its place, which it adds if new."""
        cluster = self._store.identity
        known = self._named(address)
        if known is not None and not address.endpoint:
            # A move is repeated from a shell that lacks the AWS variables, so use those of the first time.
            address = known.address
            login = {}
        if not logins.has_credentials(login):
            saved = await trio.to_thread.run_sync(logins.find, self._directory, address)
            login = {**saved, **login}
        with closing(S3Bucket(address, lambda: login)) as bucket:
            mark = await ownership.claim(bucket, cluster, self._entropy)

        def added(latest: ChunkSettings) -> ChunkSettings:
            key = self._entropy.random_bytes(KEY_BYTES)
            claimed = latest.marked(mark)
            if claimed is None:
                claimed = BucketPlace(latest.next_id, address, cluster.cluster_id, key, mark)
            return latest.with_place(replace(claimed, is_abandoned=False))

        await settings.change(self._store, added)
        place = settings.read(self._store).marked(mark)
        assert place is not None
        if str(place.address) != str(address):
            raise errors.InvalidArgument(
                f"{address} is another address, or a copy, of {place.address}; use that address, or run "
                "`aspen chunks relocate` if it has changed"
            )
        if login:
            await self._save(place, login)
        return place

    async def _set(self, call: Call) -> None:
        for name, value in call.params.items():
            match name, value:
                case "upload", str() if value in get_args(Upload):
                    pass
                case "cache_bytes", int() if value >= CACHE_BYTES_MIN:
                    pass
                case "keep_until_ns", 0:
                    pass
                case _:
                    raise errors.InvalidArgument(f"{name} cannot be set to {value!r}")
        await self._store.barrier()
        await settings.change(self._store, lambda latest: replace(latest, **call.params))

    async def _relocate(self, call: Call) -> str:
        """Handles `chunks.relocate`: gives a place a new address, and returns the old one."""
        address = address_in(call.params)
        login = login_in(call.params)
        await self._store.barrier()
        with closing(S3Bucket(address, lambda: login)) as bucket:
            marker = await ownership.read_marker(bucket)
        old = self._buckets.settings.marked(marker.mark) if marker is not None else None
        if old is None:
            raise errors.NotFound(
                f"{address} has no objects of this cluster; `aspen chunks move` copies them"
            )
        place = replace(old, address=address, is_abandoned=False)
        await self._save(place, login)
        await settings.change(self._store, lambda latest: latest.with_place(place))
        return str(old.address)

    async def _abandon(self, call: Call) -> None:
        """Marks a failing former place as abandoned. Its key stays, so `chunks.relocate` can revive it."""
        url = parse_url(str(call.params.get("url"))).url
        await self._store.barrier()
        current = self._buckets.settings
        former = [
            place
            for place in self.used()
            if place != current.target and current.places[place].address.url == url
        ]
        if not former:
            raise errors.NotFound(
                f"{url} is not a former object store; first move away from it with `aspen chunks move`"
            )
        failing = [
            place for place in former if current.places[place].is_abandoned or await self.probes.probe(place)
        ]
        if not failing:
            raise errors.InvalidArgument(
                f"{url} still works, so it cannot be abandoned; "
                "`aspen chunks status` shows the progress of the move"
            )

        def abandoned(latest: ChunkSettings) -> ChunkSettings:
            for place in set(failing) - {latest.target}:
                latest = latest.with_place(replace(latest.places[place], is_abandoned=True))
            return latest

        await settings.change(self._store, abandoned)

    # --- credentials ---

    def _named(self, address: BucketAddress) -> BucketPlace | None:
        """Returns the newest place with this URL, if any. One with the same endpoint is preferred."""

        def rank(place: BucketPlace) -> tuple[bool, int]:
            return place.address.endpoint == address.endpoint, place.id

        places = self._buckets.settings.places.values()
        matches = [place for place in places if place.address.url == address.url]
        return max(matches, key=rank, default=None)

    async def _login(self, call: Call) -> str:
        """Handles `chunks.login`: tests the credentials, and saves them if they work. Needs no majority."""
        current = self._buckets.settings
        login = login_in(call.params)
        place = current.places.get(current.target or current.next_id - 1)  # the target, else the newest
        if call.params.get("url"):
            place = self._named(address_in(call.params))
        if place is None:
            raise errors.NotFound("the cluster has no such object store; `aspen chunks status` lists them")
        if (endpoint := call.params.get("endpoint")) and endpoint != place.address.endpoint:
            login = {**login, logins.ENDPOINT: str(endpoint)}
        with closing(S3Bucket(place.address, lambda: login)) as bucket:
            await ownership.confirm(bucket, place)
            if self._buckets.owns(place.id):
                with suppress(errors.BucketFull):  # the node must be able to read all the same
                    await ownership.try_writing(bucket)
        await self._save(place, login)
        await self.probes.probe(place.id)
        return place.address.url

    async def _save(self, place: BucketPlace, login: Login) -> None:
        await self._change_logins(lambda: logins.save(self._directory, place.address, login))

    async def _logout(self, call: Call | None = None) -> None:
        await self._change_logins(lambda: identity.remove_file(self._directory / logins.FILE_NAME))

    async def _change_logins(self, change: Callable[[], None]) -> None:
        try:
            await trio.to_thread.run_sync(change, limiter=self._saving)
        except OSError as error:
            raise errors.StorageError(f"{self._directory / logins.FILE_NAME}: {error.strerror}") from error
        self._buckets.close()


def address_in(params: Mapping[str, Any]) -> BucketAddress:
    match params:
        case {"url": str(url), "endpoint": str(endpoint), "region": str(region)}:
            return parse_url(url)._replace(endpoint=endpoint, region=region)
    raise errors.InvalidArgument("url, endpoint and region must be strings")


def login_in(params: Mapping[str, Any]) -> Login:
    login = params.get("login", {})
    if not isinstance(login, dict) or not all(type(text) is str for text in (*login, *login.values())):
        raise errors.InvalidArgument("login must map variable names to their values")
    return login
