"""No API changes where a symbolic link of kv/ leads."""

import pytest
import trio

from aspenfs.features.kv.service.rpc import KeyMethods
from aspenfs.features.kv.tree.attributes import file_ownership
from aspenfs.state_machine.types import put
from tests.support.secrets.cores import Secrets

LINK = put(b"k/a", b"", 0, {"type": "symlink", "mode": 0o777})  # as release 0.3.0 stores it


@pytest.mark.parametrize("way", ["put", "append", "vault", "racing"])
def test_a_put_replaces_a_link_by_a_file_that_others_cannot_write(way):
    async def main():
        secrets = await Secrets().init()
        store, methods = secrets.store, KeyMethods(secrets.store, secrets.clock)
        if way != "racing":
            await store.txn([], [LINK])
        operation = {"op": "append" if way == "append" else "put", "key": b"a", "value": b"/other"}
        planned = methods.transaction({"then": [operation]})
        if way == "racing":
            await store.txn([], [put(b"k/a", b"", 0, {"type": "symlink"})])
        await (secrets("update", "keys/a", {"value": "/other"}) if way == "vault" else store.txn(*planned))
        record = store.get(b"k/a")
        assert (record.value, file_ownership(record.attributes, 0, 0).mode) == (b"/other", 0o100644)

    trio.run(main)
