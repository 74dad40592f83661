"""A KV engine on sealed storage, and a secret with its versions as Vault exports it."""

from typing import Any

from aspenfs.features.access.core.request import SecretsResponse
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.features.secrets.core.kv.engine import KvEngine
from tests.support.secrets.engines import Bench, ask, bench

VERSIONS: dict[str, Any] = {
    "3": {"created_time": "2020-01-03T00:00:00.123456789Z", "deletion_time": "", "destroyed": False},
    "4": {"created_time": "2020-01-04T00:00:00Z", "deletion_time": "2020-02-01T00:00:00Z",
          "destroyed": False},
    "5": {"created_time": "2020-01-05T00:00:00Z", "deletion_time": "", "destroyed": True},
    "6": {"created_time": "2020-01-06T00:00:00Z", "deletion_time": "", "destroyed": False},
}  # fmt: skip
METADATA: dict[str, Any] = {
    "created_time": "2020-01-01T00:00:00Z",
    "updated_time": "2020-02-01T00:00:00Z",
    "current_version": 6,
    "oldest_version": 3,
    "max_versions": 4,
    "cas_required": True,
    "delete_version_after": "0s",
    "custom_metadata": {"owner": "ops"},
    "versions": VERSIONS,
}
VALUES = {"3": {"n": 3}, "6": {"value": "six"}}


class Kv:
    """An engine, and the words to talk to it."""

    def __init__(self) -> None:
        self.place: Bench = bench()
        self.engine = KvEngine(self.place.storage, self.place.clock)

    async def __call__(
        self, operation: str, path: str, data: dict[str, Any] | None = None
    ) -> SecretsResponse:
        return await ask(self.engine, operation, path, data)

    async def write(self, path: str, data: dict[str, Any], **options: Any) -> int:
        response = await self("update", f"data/{path}", {"data": data, "options": options})
        assert response.data is not None
        return int(response.data["version"])

    async def read(self, path: str, version: int = 0) -> Any:
        response = await self("read", f"data/{path}", {"version": version})
        assert response.data is not None
        return response.data["data"]

    def rows(self) -> int:
        """How many values there are."""
        return sum(b"d/" in key[12:14] for key, _ in self.place.store.range(ENTRIES, b"s/f"))
