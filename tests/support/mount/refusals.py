"""The message with which a node refuses to start."""

from collections.abc import Callable

import pytest

from tests.support.mount.clusters import Ended


def refusal(act: Callable[[], object]) -> str:
    with pytest.raises(Ended) as caught:
        act()
    return str(caught.value)
