"""The owners that a person's mount shows."""

import pytest

from aspenfs.features.client_mounts.tree.ids import IdMap, IdPair
from aspenfs.host.local_user import STAND_IN

ON_MEMBER, ON_LAPTOP = 5001, 1000


@pytest.mark.parametrize(
    ("stored", "shown"), [(ON_MEMBER, ON_LAPTOP), (0, 0), (ON_LAPTOP, STAND_IN), (1001, STAND_IN)]
)
def test_no_owner_but_the_person_and_root_gets_a_name_of_the_laptop(stored: int, shown: int) -> None:
    own = IdPair(ON_MEMBER, ON_LAPTOP)
    assert IdMap(own, own, is_exact=True).shown_owners(stored, 60) == (shown, 60)
