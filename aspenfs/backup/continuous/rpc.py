"""The control methods `backup.continuous*`. No answer contains a credential or the secret of the names.

backup.continuous
    params  members: also have each member check the target now
    result  nil if they were never on, else the fields of `aspen backup continuous --json`
backup.continuous.start
    params  any of: url with endpoint, region, login (AWS variables by name) and period_s; every_s;
            recipients (text). Without a url, the backups must be on
    result  {request, recipients, has_new_key, is_same_target, left}; left is nil, or {url, endpoint} of the
            target that can now be returned to. With a url also lock: {days, mode, unknown}.
            Errors BucketRefused, BucketUnavailable, InvalidArgument, NotFound
backup.continuous.login
    params  endpoint, login
    result  nil. Errors as above
backup.continuous.read_back
    result  a warning for each request of a restore that fails with this member's credentials
backup.continuous.run
    result  {request}; the record has that number once a run has answered it
backup.continuous.stop, backup.continuous.forget
    result  nil
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.backup import schedule
from aspenfs.backup.continuous import rows, target
from aspenfs.backup.continuous.access import open_bucket, reworded
from aspenfs.backup.continuous.read_back import read_back
from aspenfs.backup.continuous.rows import (
    EVERY_S,
    EVERY_S_MAX,
    PERIOD_S,
    BackupSettings,
    LeftTarget,
    RunRecord,
)
from aspenfs.backup.continuous.service import ContinuousBackups
from aspenfs.backup.continuous.target import NEW_PREFIX, TargetMarker
from aspenfs.chunks.bucket import logins
from aspenfs.chunks.bucket import settings as chunk_settings
from aspenfs.chunks.bucket.logins import Login
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.rpc import address_in, login_in
from aspenfs.cluster.members.manager import MemberManager
from aspenfs.cluster.members.overview import name_of
from aspenfs.control.command import Call, Command, Handler
from aspenfs.formats.display import utc
from aspenfs.monitoring.setting import DEFAULT, Setting, settings_of

_SECRET_BYTES: Final = 32
_MARK_BYTES: Final = 16
_TURN_ON: Final = "aspen backup continuous s3://BUCKET/PREFIX"

Rows = tuple[BackupSettings, RunRecord]


class BackupControl:
    def __init__(self, backups: ContinuousBackups, members: MemberManager) -> None:
        self._backups = backups
        self._store = backups.node.store
        self._members = members
        self._starting = trio.Lock()
        self.commands = {
            "backup.continuous": Command(self._describe, slow=True),
            "backup.continuous.start": Command(_reworded(self._start), slow=True, audited=True),
            "backup.continuous.login": Command(_reworded(self._login), slow=True, audited=True),
            "backup.continuous.read_back": Command(self._read_back, slow=True),
            "backup.continuous.run": Command(self._request_run, audited=True),
            "backup.continuous.stop": Command(self._stop, audited=True),
            "backup.continuous.forget": Command(self._forget_losses, audited=True),
        }

    # --- showing ---

    async def _describe(self, call: Call) -> dict[str, Any] | None:
        backups = self._backups
        if backups.settings() is None:
            return None
        is_active = backups.active_settings() is not None
        members = await self._access_of_members() if is_active and call.params.get("members") else []
        progress = await backups.progress() if is_active else None
        settings = self._required()
        is_paused = backups.is_paused(settings)
        record = RunRecord() if is_paused else backups.record()
        newest_point = None
        if record.point_s:
            newest_point = {
                "time": utc(record.point_s * 10**9),
                "revision": record.revision,
                "stored_bytes": record.stored_bytes,
                "lost_chunks": record.lost_chunks,
            }
        return {
            "url": settings.address.url,
            "endpoint": settings.address.endpoint,
            "on": settings.is_on,
            "paused": is_paused,
            "every_s": settings.every_s,
            "recipients": backups.recipients.shared(),
            "member": name_of(self._members, record.node) if is_active else None,
            "running": progress and progress._asdict(),
            "request": record.request,
            "failure": record.failure or None,
            "point": newest_point,
            "lost_objects": record.lost_objects,
            "may_delete": record.may_delete,
            "unable_members": members,
        }

    async def _access_of_members(self) -> list[dict[str, str]]:
        """Has each member try the target, and returns the name and cause of those that fail."""
        names = {node: name_of(self._members, node) for node in self._members.configuration.members}
        causes: dict[int, str] = {}

        async def ask(node: int) -> None:
            causes[node] = await self._backups.access_failure(node)

        async with trio.open_nursery() as nursery:
            for node in names:
                nursery.start_soon(ask, node)
        return [{"name": names[node], "cause": causes[node]} for node in sorted(names) if causes[node]]

    async def config(self) -> list[Setting]:
        """Returns the settings for `aspen config`."""
        settings = self._backups.settings()
        command = f"{_TURN_ON} [OPTIONS]"
        if settings is None or not settings.is_on:
            return [Setting("backup.continuous.url", None, DEFAULT, command)]
        address = settings.address
        values = {"url": address.url, "endpoint": address.endpoint, "every_s": settings.every_s}
        return settings_of("backup.continuous", values, command)

    # --- turning on ---

    async def _start(self, call: Call) -> dict[str, Any]:
        """Turns the backups on or changes their settings, and requests a run.

        With a `url` it first opens that target. A target is recognised by its `mark`, so the record of the
        runs is kept for the same target, comes back for the one that was left, and starts empty for another.
        """
        every_s = call.params.get("every_s")
        if every_s is not None and (type(every_s) is not int or not 1 <= every_s <= EVERY_S_MAX):
            raise errors.InvalidArgument("the interval must be between 1s and 1d")
        has_url = call.params.get("url") is not None
        async with self._starting:
            await self._store.barrier()
            recipients = await self._chosen_recipients(call.params.get("recipients"))
            former = self._backups.settings()
            chosen = await self._open_target(call.params, former) if has_url else self._required_active()
            has_new_key = self._backups.recipients.shared() not in ([], recipients)
            await self._backups.recipients.name(recipients)

            def started(settings: BackupSettings | None, record: RunRecord) -> Rows:
                is_same_target = settings is not None and settings.mark == chosen.mark
                was_on = is_same_target and settings is not None and settings.is_on
                if not is_same_target:
                    left = self._left()
                    record = left.record if left and left.settings.mark == chosen.mark else RunRecord()
                    record = record._replace(failure="")
                if has_url and (record.failure or not was_on):
                    # This member takes the next run, since it has just shown that it can use the target.
                    record = record._replace(node=self._store.node_id, is_running=False)
                former_every_s = settings.every_s if settings else EVERY_S
                last_request = settings.request if settings else 0
                since_s = chosen.since_s if was_on else self._backups.node.clock.time_ns() // 10**9
                new_settings = chosen._replace(
                    every_s=every_s or former_every_s, is_on=True, since_s=since_s, request=last_request + 1
                )
                return new_settings, record

            settings = await self._change(started)
        left = self._left()
        left_address = None
        if left and former and left.settings.mark == former.mark != settings.mark:
            left_address = {"url": former.address.url, "endpoint": former.address.endpoint}
        return {
            "request": settings.request,
            "recipients": recipients,
            "has_new_key": has_new_key,
            "is_same_target": former is not None and former.mark == settings.mark,
            "left": left_address,
            **({"lock": await self._lock(settings.address)} if has_url else {}),
        }

    def _left(self) -> LeftTarget | None:
        """Returns the target that was left, unless it is that of the cluster before a restore."""
        left = rows.read_left(self._store)
        return None if left is None or self._backups.is_paused(left.settings) else left

    async def _read_back(self, call: Call) -> list[str]:
        await self._store.barrier()
        address = self._required_active().address
        point_name = self._backups.record().point
        if not point_name:
            return []
        with open_bucket(address, await self._backups.access.saved_login(address)) as bucket:
            return await read_back(bucket, point_name)

    async def _lock(self, address: BucketAddress) -> dict[str, Any]:
        """Returns the days for which Object Lock protects each new object, which may be 0."""
        with open_bucket(address, await self._backups.access.saved_login(address)) as bucket:
            try:
                rule = await bucket.lock_rule()
            except errors.NotSupported:
                rule = None
            except errors.BucketError:  # asking takes a right of its own
                return {"days": 0, "mode": "", "unknown": True}
        if rule is None:
            return {"days": 0, "mode": "", "unknown": False}
        return {"days": rule.days, "mode": rule.mode, "unknown": False}

    async def _chosen_recipients(self, text: object) -> list[str]:
        if text is None:
            await self._backups.recipients.offer()
            recipients = self._backups.recipients.current()
        else:
            recipients = schedule.parse_recipients(str(text))
        if not recipients:
            raise errors.InvalidArgument(
                "the cluster has no key for backups; pass the public key that `age-keygen -o KEY` prints "
                "to --encrypt-to, and keep KEY elsewhere"
            )
        return recipients

    async def _open_target(self, params: Mapping[str, Any], former: BackupSettings | None) -> BackupSettings:
        """Claims the prefix unless it is the present or the left target, and saves working credentials."""
        address = address_in(params)
        login = login_in(params)
        period_s = params.get("period_s")
        if period_s is not None and (type(period_s) is not int or period_s < 1):
            raise errors.InvalidArgument("the period must be at least 1s")
        left = self._left()
        if not address.endpoint and not logins.has_credentials(login):
            # The command may be repeated in a shell without the variables.
            known = [settings.address for settings in (former, left and left.settings) if settings]
            address = next((other for other in known if other.url == address.url), address)
        self._refuse_overlap(address, former)
        login = await self._with_saved_credentials(address, login)
        active = former if former is not None and not self._backups.is_paused(former) else None
        identity = self._store.identity
        entropy = self._backups.node.entropy
        with open_bucket(address, login) as bucket:
            marker = await target.read_marker(bucket)
            if active is not None and _is_present_target(active, address, marker):
                chosen = active._replace(address=address)
                await target.prove_writing(bucket, target.marker_of(chosen, identity.name))
            elif left is not None and marker is not None and marker.mark == left.settings.mark:
                chosen = left.settings._replace(address=address)
                await target.check_return(bucket, left.record)
                await target.prove_writing(bucket, marker)
            else:
                mark = entropy.random_bytes(_MARK_BYTES).hex()
                wanted = TargetMarker(identity.name, identity.cluster_id.hex(), mark, period_s or PERIOD_S)
                marker = await target.claim(bucket, wanted)
                secret = entropy.random_bytes(_SECRET_BYTES)
                chosen = BackupSettings(address, identity.cluster_id, marker.mark, marker.period_s, secret)
        if period_s not in (None, chosen.period_s):
            raise errors.InvalidArgument(
                f"cannot change the period: {address.url} already uses {chosen.period_s} s; use a new prefix"
            )
        await self._backups.access.save(address, login)
        return chosen

    def _refuse_overlap(self, address: BucketAddress, former: BackupSettings | None) -> None:
        if former is not None and target.lies_within(address, former.address):
            raise errors.InvalidArgument(
                f"{address.url} is inside the earlier backups in {former.address.url}, and would be deleted "
                f"with them; name a prefix beside it, such as {former.address.url}-2"
            )
        for place in chunk_settings.read(self._store).places.values():
            if target.overlaps(address, place.address):
                raise errors.InvalidArgument(
                    f"{address.url} shares its prefix with the cluster's chunks in {place.address.url}; "
                    "name another bucket, so that one failure cannot destroy both"
                )

    async def _with_saved_credentials(self, address: BucketAddress, login: Login) -> Login:
        if logins.has_credentials(login):
            return login
        return {**await self._backups.access.saved_login(address), **login}

    async def _login(self, call: Call) -> None:
        """Tests the credentials, and saves them if they work. It needs no majority."""
        settings = self._required_active()
        login = login_in(call.params)
        endpoint = call.params.get("endpoint")
        if endpoint and endpoint != settings.address.endpoint:
            login = {**login, logins.ENDPOINT: str(endpoint)}
        with open_bucket(settings.address, login) as bucket:
            marker = await target.confirm(bucket, settings)
            await bucket.list(target.MARKER)
            await target.prove_writing(bucket, marker)
        await self._backups.access.save(settings.address, login)

    # --- other changes ---

    async def _request_run(self, call: Call) -> dict[str, int]:
        def requested(settings: BackupSettings | None, record: RunRecord) -> Rows:
            settings = self._required_active()
            return settings._replace(request=settings.request + 1), record

        return {"request": (await self._change(requested)).request}

    async def _stop(self, call: Call) -> None:
        await self._store.barrier()
        if self._backups.settings() is not None:
            await self._change(lambda _, record: (self._required()._replace(is_on=False), record))

    async def _forget_losses(self, call: Call) -> None:
        await self._change(lambda _, record: (self._required(), record._replace(lost_objects=0)))

    async def _change(self, edit: Callable[[BackupSettings | None, RunRecord], Rows]) -> BackupSettings:
        """Commits what `edit` makes of the two rows. After a concurrent change it calls `edit` again.

        If that leaves a target to which this cluster has written, the same transaction remembers it.
        """
        store = self._store
        while True:
            await store.barrier()
            former = rows.read_settings(store)
            former_record = rows.read_record(store)
            settings, record = edit(former, former_record)
            operations = [rows.saving(settings), rows.saving(record)]
            if former is not None and former.mark != settings.mark and former_record.generation:
                operations.append(rows.saving(LeftTarget(former, former_record)))
            outcome = await store.txn(rows.unchanged(store), operations)
            if outcome.succeeded:
                await store.committed(outcome.revision)
                return settings

    def _required(self) -> BackupSettings:
        """Returns the settings, also of stopped or paused backups. Raises NotFound if there are none."""
        settings = self._backups.settings()
        if settings is None:
            raise errors.NotFound(f"continuous backups are off; `{_TURN_ON}` turns them on")
        return settings

    def _required_active(self) -> BackupSettings:
        """Returns the settings. Raises NotFound unless the backups are on, and not paused."""
        settings = self._required()
        if self._backups.is_paused(settings):
            raise errors.NotFound(
                f"{settings.address.url} has the former cluster's backups; run {NEW_PREFIX}"
            )
        if not settings.is_on:
            command = f"aspen backup continuous {settings.address.url}"
            raise errors.NotFound(f"continuous backups are off; `{command}` turns them on again")
        return settings


def _is_present_target(active: BackupSettings, address: BucketAddress, marker: TargetMarker | None) -> bool:
    """Whether a prefix has the present backups. Its marker decides; if it has none, its address does."""
    if marker is not None:
        return marker.mark == active.mark
    return str(active.address) == str(address)


def _reworded(handler: Handler) -> Handler:
    async def handle(call: Call) -> Any:
        try:
            return await handler(call)
        except errors.BucketError as error:
            raise type(error)(reworded(error)) from None

    return handle
