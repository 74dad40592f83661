"""A rename is refused exactly if somebody whom a `deny` binds could do more under the new name."""

import pytest

from aspenfs.features.access.core.policies.policy import AclPolicy
from aspenfs.features.access.core.policies.renames import lifted_deny
from tests.support.secrets.people import rule

OWN = "f/{{identity.entity.name}}/*"


@pytest.mark.parametrize(
    ("denied", "granted", "new", "is_lifted"),
    [
        ("f/ann/pay", "f/*", "f/ann/x", True),
        ("f/ann/pay f/ann/x", "f/*", "f/ann/x", False),
        ("f/ann/*", "f/*", "f/ann/x", False),
        ("f/ann/*", "f/*", "f/bob/pay", True),
        ("f/+/pay", "f/*", "f/bob/pay", False),
        ("f/bob/*", "f/*", "f/bob/pay", False),
        ("f/*", "f/handbook", "f/handbook", True),
        ("f/*", "f/handbook", "f/x", False),
        ("f/*", OWN, "f/bob/pay", True),
        (OWN, "f/*", "f/ann/x", False),
        (OWN, "f/*", "f/bob/pay", True),
    ],
)
def test_a_deny_must_hold_for_the_new_path(denied, granted, new, is_lifted):
    no = AclPolicy.parse("no", "".join(rule(path, "deny") for path in denied.split()))
    found = lifted_deny([AclPolicy.parse("yes", rule(granted)), no], "f/ann/pay", new)
    assert found == ("no" if is_lifted else "")
