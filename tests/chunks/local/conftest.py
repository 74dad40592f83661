"""What the tests of the local chunk store share."""

import pytest

from aspenfs.chunks.local import index


@pytest.fixture(autouse=True)
def few_shards(request, monkeypatch):
    """Shrinks the index to four shards. Tests open thousands of stores, and building 4,096 shards for each
    would take almost half of their time.
    """
    if request.path.name != "test_index.py":
        monkeypatch.setattr(index, "_SHARD_BITS", 2)
        monkeypatch.setattr(index, "_SHIFT", 62)
