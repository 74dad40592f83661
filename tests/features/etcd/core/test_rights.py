"""A range is allowed only if the policies allow each key that it could contain."""

import random
from itertools import product

from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.policies.rules import CAPABILITIES, DENY, AclRule
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.etcd.core.rights import on_keys

READ = SecretsOperation.READ
WORDS = ["".join(letters) for size in range(5) for letters in product("ab/", repeat=size)]


def test_every_key_of_a_range_has_the_prefix_that_is_checked():
    keys = [bytes(key) for size in (1, 2, 3) for key in product(b"\0ab\xff", repeat=size)]
    for start, end in product(keys[:20], keys):
        prefix = on_keys("read", start, end).path.removeprefix(b"keys/")
        assert all(key.startswith(prefix) for key in keys if start <= key and (key < end or end == b"\0"))
    assert on_keys("read", b"app/", b"app0").path == b"keys/app/"


def test_a_prefix_is_allowed_only_if_every_path_with_it_is():
    choose, allowed = random.Random(1).choice, 0
    for _ in range(300):
        paths = [
            choose(["", "a/", "+/", "a/+/"]) + choose(["*", "a*", "ab*", "a", "ab", "+"]) for _ in range(3)
        ]
        rules = [AclRule(path=path, allows=choose([DENY, CAPABILITIES["read"]])) for path in paths]
        acl = Acl([AclPolicy("some", rules)])
        refused = [word for word in WORDS if not acl.allows(READ, word)]
        for prefix in WORDS[:13]:
            if acl.allows_all(READ, prefix):
                allowed += 1
                assert not [word for word in refused if word.startswith(prefix)], (rules, prefix)
    assert allowed > 300
