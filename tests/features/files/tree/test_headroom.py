"""Each call of files/ that takes new space asks the headroom first."""

import os
from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from tests.support.files.volumes import CALLER, run


def test_each_call_that_takes_space_is_refused_inside_the_headroom():
    async def test(setup):
        tree = setup.tree
        attr, file = await tree.create(1, b"old", 0o644, os.O_RDWR, CALLER)
        await file.write(0, b"1234")
        setup.volume.chunks.headroom.admit = AsyncMock(side_effect=errors.NoSpace("headroom"))
        for call in (
            lambda: file.write(0, b"1"),
            lambda: tree.create(1, b"new", 0o644, os.O_RDWR, CALLER),
            lambda: tree.make_unnamed(1, 0o644, os.O_RDWR, CALLER),
            lambda: tree.mkdir(1, b"new", 0o755, CALLER),
            lambda: tree.link(attr.ino, 1, b"new"),
            lambda: tree.setxattr(attr.ino, b"user.note", b"1", CALLER),
            lambda: file.copy_from(tree.content, attr.ino, 0, 4, 2, False),
        ):
            with pytest.raises(errors.NoSpace):
                await call()

    run(test)
