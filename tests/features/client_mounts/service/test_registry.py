"""No client of a deleted export is admitted to a new one of that name."""

from contextlib import suppress

import pytest

from aspenfs import errors
from aspenfs.access.core.router import CallerCredentials
from aspenfs.features.client_mounts.core.export import Export, ExportPath
from aspenfs.features.client_mounts.service.registry import Registry
from tests.support.forge.hosted import in_trio
from tests.support.secrets.cores import Secrets

ROOT = CallerCredentials(uid=0, gid=0)
EXPORT = Export("web", (ExportPath(b"files/web", False),), 7, 7)


@pytest.mark.parametrize("is_interrupted", [False, True])
@in_trio
async def test_a_client_that_is_added_during_the_deletion_is_revoked(monkeypatch, is_interrupted):
    registry, late = Registry((await Secrets().init()).core), []
    await registry.put(EXPORT, None, ROOT)
    await registry.add("web", "early", 3600, ROOT)

    async def revoke(client, by):
        if not late:
            late.append(await registry.add("web", "late", 3600, ROOT))
        elif is_interrupted:
            raise errors.Unavailable
        await Registry.revoke(registry, client, by)

    with monkeypatch.context() as patch, suppress(errors.Unavailable):
        patch.setattr(registry, "revoke", revoke)
        assert await registry.delete("web", ROOT) == ["early", "late"]
    await registry.put(EXPORT, None, ROOT)
    with pytest.raises(errors.AccessDenied):
        await registry.check(late[0]["client_token"], "web", "")
