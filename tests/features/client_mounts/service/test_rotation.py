"""The rotation of a client's token, with an overlap and without."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.client_mounts.core.export import Export, ExportPath
from aspenfs.features.client_mounts.service.registry import Registry
from tests.support.secrets.cores import Secrets
from tests.support.trio_loop import in_trio

ROOT = CallerCredentials(uid=0, gid=0)


async def rotated_twice(secrets):
    registry = Registry(secrets.core)
    await registry.put(Export("web", (ExportPath(b"files/web", False),), 7, 7), None, ROOT)
    made = [await registry.add("web", "c", 3600, ROOT)]
    made += [(await registry.rotate("c", 3600, overlap_s, ROOT))[1] for overlap_s in (1000, 2000)]
    return registry, [await registry.check(auth["client_token"], "web", "") for auth in made]


async def valid(secrets, grants):
    return [bool(await secrets.core.opened().tokens.rows.find(one.identity.shown)) for one in grants]


@in_trio
async def test_an_old_token_is_the_same_client_until_its_overlap_ends_however_it_is_renewed():
    registry, grants = await rotated_twice(secrets := await Secrets().init())
    assert {(one.client, one.holder) for one in grants} == {("c", grants[0].holder)}
    for expected in ([True, True, True], [False, True, True], [False, False, True]):
        secrets.clock.advance_ms(900_000)
        await registry.renew(grants[1].identity)
        assert await valid(secrets, grants) == expected


@pytest.mark.parametrize("way", ["revoke", "delete", "rotate"])
@in_trio
async def test_a_revocation_ends_all_overlaps(way):
    registry, grants = await rotated_twice(secrets := await Secrets().init())
    if way == "rotate":
        _, auth = await registry.rotate("c", 3600, 0, ROOT)
        assert (await registry.check(auth["client_token"], "web", "")).holder != grants[0].holder
    else:
        await (registry.revoke("c", ROOT) if way == "revoke" else registry.delete("web", ROOT))
    assert await valid(secrets, grants) == [False] * 3


@in_trio
async def test_a_refused_rotation_leaves_no_token():
    registry, _ = await rotated_twice(secrets := await Secrets().init())
    before = secrets.core.opened().tokens.rows.accessors()
    with pytest.raises(errors.InvalidArgument, match="TTL"):
        await registry.rotate("c", 60, 61, ROOT)
    with pytest.raises(errors.NotFound):
        await registry.rotate("other", 60, 1, ROOT)
    assert secrets.core.opened().tokens.rows.accessors() == before


@in_trio
async def test_a_rotation_that_fails_after_its_revocation_can_be_repeated():
    registry, grants = await rotated_twice(secrets := await Secrets().init())
    with pytest.raises(errors.InvalidArgument):
        await registry.rotate("c", -1, 0, ROOT)
    assert await valid(secrets, grants) == [False] * 3
    _, auth = await registry.rotate("c", 3600, 0, ROOT)
    assert (await registry.check(auth["client_token"], "web", "")).client == "c"
