"""Whether this member can use the target of continuous backups, and saving its credentials for that.

Every member checks itself, or one without credentials would look fine until it had to take over.
"""

import math
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.backup.continuous import target
from aspenfs.backup.continuous.rows import BackupSettings
from aspenfs.chunks.bucket import logins
from aspenfs.chunks.bucket.logins import Login
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.s3_bucket import S3Bucket

RETRY_S: Final = 30.0
ANSWER_S: Final = 10.0  # for a check, and for each request of a command
_CHECK_S: Final = 300.0  # providers charge for each request


def reworded(error: Exception) -> str:
    """Returns an error's message, with the login command for backups in place of that for chunks."""
    return str(error).replace("aspen chunks login", "aspen backup continuous --login")


def open_bucket(address: BucketAddress, login: Login) -> closing[S3Bucket]:
    return closing(S3Bucket(address, lambda: login, retry_window_s=ANSWER_S))


class TargetAccess:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._bucket: S3Bucket | None = None
        self._settings: BackupSettings | None = None  # for which `_bucket` was opened
        self._checked_s = -math.inf
        self._saving = trio.CapacityLimiter(1)
        self.failure: errors.BucketError | None = None  # of the last check

    def is_due(self, settings: BackupSettings) -> bool:
        pause_s = min(RETRY_S, settings.every_s) if self.failure else _CHECK_S
        return not self._is_open(settings) or trio.current_time() - self._checked_s >= pause_s

    def _is_open(self, settings: BackupSettings) -> bool:
        opened = self._settings
        return opened is not None and (opened.address, opened.mark) == (settings.address, settings.mark)

    async def check(self, settings: BackupSettings) -> None:
        """Reads the marker with the saved credentials, and sets `failure`."""
        if self._bucket is None or not self._is_open(settings):
            self.reset()
            login = partial(logins.find, self._directory, settings.address)
            self._bucket = S3Bucket(settings.address, login, retry_window_s=ANSWER_S)
            self._settings = settings
        bucket = self._bucket
        failure = None
        try:
            await target.confirm(bucket, settings)
        except errors.BucketError as error:
            failure = error.with_traceback(None)
        if bucket is self._bucket:  # or else a new login has outdated this check
            self.failure = failure
            self._checked_s = trio.current_time()

    async def saved_login(self, address: BucketAddress) -> Login:
        with suppress(errors.BucketRefused):  # saving reports an unreadable file
            return await trio.to_thread.run_sync(logins.find, self._directory, address)
        return {}

    async def save(self, address: BucketAddress, login: Login) -> None:
        """Saves credentials that have just worked."""
        try:
            await trio.to_thread.run_sync(logins.save, self._directory, address, login, limiter=self._saving)
        except OSError as error:
            raise errors.StorageError(f"{self._directory / logins.FILE_NAME}: {error.strerror}") from error
        self.reset()

    def reset(self) -> None:
        if self._bucket is not None:
            self._bucket.close()
        self._bucket = None
        self._settings = None
        self.failure = None
