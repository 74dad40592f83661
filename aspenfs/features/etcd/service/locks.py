"""Serves etcd's services Lock and Election.

Each contender has the key NAME/LEASE, with the lease in hexadecimal, and the oldest key wins. etcd's client
libraries use the same keys, so their locks and these exclude each other.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.etcd.core.messages import pb
from aspenfs.features.etcd.core.status import EtcdError, StatusCode
from aspenfs.features.etcd.service.daemon_link import DaemonLink
from aspenfs.features.etcd.service.keys import KeyService
from aspenfs.features.etcd.service.watches import watch
from aspenfs.state_machine.types import prefix_end

_SESSION_TTL_MS: Final = 60_000  # of the lease that a contender without one gets, as in etcd
Confirm = Callable[[], Awaitable[None]]  # raises if the caller has lost its rights


def _created_at(key: bytes, revision: int) -> Any:
    return pb.Compare(key=key, target=pb.CompareTarget.CREATE, create_revision=revision)


def _leader_key(request: Any) -> Any:
    if not request.HasField("leader"):
        raise EtcdError(StatusCode.UNKNOWN, '"leader" field must be provided')
    return request.leader


class LockService:
    def __init__(self, link: DaemonLink, keys: KeyService) -> None:
        self._link = link
        self._keys = keys

    async def lock(self, request: Any, confirm: Confirm | None = None) -> Any:
        header, contender = await self._contend(request.name, request.lease, b"", confirm)
        return pb.LockResponse(header=header, key=contender.key)

    async def unlock(self, request: Any) -> Any:
        response = await self._keys.delete_range(pb.DeleteRangeRequest(key=request.key))
        return pb.HeaderResponse(header=response.header)

    async def campaign(self, request: Any, confirm: Confirm | None = None) -> Any:
        header, contender = await self._contend(request.name, request.lease, request.value, confirm)
        return pb.CampaignResponse(header=header, leader=contender)

    async def proclaim(self, request: Any) -> Any:
        leader = _leader_key(request)
        put = pb.PutRequest(key=leader.key, value=request.value, lease=leader.lease)
        response = await self._while_contending(leader, request_put=put) if leader.rev else None
        if response is None or not response.succeeded:
            raise EtcdError(StatusCode.UNKNOWN, "election: not leader")
        return pb.HeaderResponse(header=response.header)

    async def resign(self, request: Any) -> Any:
        return pb.HeaderResponse(header=(await self._withdraw(_leader_key(request))).header)

    async def leader(self, request: Any) -> Any:
        oldest = await self._first(request.name, pb.SortOrder.ASCEND)
        if not oldest.kvs:
            raise EtcdError(StatusCode.UNKNOWN, "election: no leader")
        return pb.LeaderResponse(header=oldest.header, kv=oldest.kvs[0])

    async def observe(self, request: Any) -> AsyncGenerator[Any]:
        """Yields the leader's key, and again whenever the leader or its value has changed."""
        shown = None
        revision = 0
        prefix = request.name + b"/"
        while True:
            try:
                oldest = await self._first(request.name, pb.SortOrder.ASCEND, revision=revision)
            except errors.Compacted:
                revision = 0
                continue
            if oldest.kvs and oldest.kvs[0] != shown:
                shown = oldest.kvs[0]
                yield pb.LeaderResponse(header=oldest.header, kv=shown)
            after = revision or oldest.header.revision
            revision = await self._next_change(after, key=prefix, range_end=prefix_end(prefix))

    async def _contend(
        self, name: bytes, lease: int, value: bytes, confirm: Confirm | None
    ) -> tuple[Any, Any]:
        """Waits until the caller's key is the oldest, and returns a header and its LeaderKey. A caller that
        leaves meanwhile gives up its place.
        """
        if not lease:
            lease = (await self._link.call("etcd.grant", {"ttl_ms": _SESSION_TTL_MS, "lease": 0}))["lease"]
        key = b"%s/%x" % (name, lease)
        put = {"request_put": {"key": key, "value": value, "lease": lease}}
        get = {"request_range": {"key": key}}
        # Shielded, so that the key is known and can be withdrawn if the caller leaves during the commit.
        entering = asyncio.ensure_future(self._keys.txn(pb.TxnRequest(success=[put, get])))

        async def own_key() -> Any:
            created = (await asyncio.shield(entering)).responses[1].response_range.kvs[0].create_revision
            return pb.LeaderKey(name=name, key=key, rev=created, lease=lease)

        try:
            contender = await own_key()
            return await self._wait_for_turn(contender, confirm), contender
        except BaseException:
            with suppress(errors.AspenError, EtcdError):  # then the key ends with its lease
                await self._withdraw(await own_key())
            raise

    async def _wait_for_turn(self, own: Any, confirm: Confirm | None) -> Any:
        """Waits until no contender is older than `own`, and returns the header of the last read."""
        while True:
            previous = await self._first(own.name, pb.SortOrder.DESCEND, max_create_revision=own.rev - 1)
            if not previous.kvs:
                break
            await self._next_change(
                previous.header.revision, key=previous.kvs[0].key, filters=[pb.FilterType.NOPUT]
            )
            if confirm:
                await confirm()
        if not (await self._keys.txn(pb.TxnRequest(compare=[_created_at(own.key, own.rev)]))).succeeded:
            raise EtcdError(StatusCode.UNKNOWN, "mutex: session is expired")
        return previous.header

    async def _withdraw(self, own: Any) -> Any:
        return await self._while_contending(own, request_delete_range={"key": own.key})

    async def _while_contending(self, own: Any, **operation: Any) -> Any:
        """Runs `operation` in a transaction, on condition that the contender's key `own` still exists."""
        return await self._keys.txn(
            pb.TxnRequest(compare=[_created_at(own.key, own.rev)], success=[operation])
        )

    async def _first(self, name: bytes, order: int, **options: int) -> Any:
        """Reads the oldest or the youngest contender."""
        prefix = name + b"/"
        by_age = {"sort_target": pb.SortTarget.CREATE, "sort_order": order, "limit": 1}
        return await self._keys.range(
            pb.RangeRequest(key=prefix, range_end=prefix_end(prefix), **by_age, **options)
        )

    async def _next_change(self, after: int, **selection: Any) -> int:
        """Waits for a change after a revision, and returns its revision; 0 if the history is compacted."""

        async def requests() -> AsyncGenerator[Any]:
            yield pb.WatchRequest(create_request={"start_revision": after + 1, **selection})

        async with aclosing(watch(self._link, requests())) as responses:
            while not (response := await anext(responses)).events:
                if response.canceled:
                    return 0
            return int(response.header.revision)
