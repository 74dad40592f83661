"""The two groups that `aspen account` creates when they are first needed, each with a policy of its name.

Afterwards they are ordinary groups and policies, which an operator may edit.
"""

from collections.abc import Iterable
from typing import Final

from aspenfs.features.access.core.policies.rules import AclRule

EVERYBODY: Final = "people"
# With `sudo` on forge/*, the admins of a repository can change its settings. It gives others nothing.
EVERYBODY_POLICY: Final = """\
path "forge-account/*" { capabilities = ["update"] }
path "forge/*" { capabilities = ["read", "update", "sudo"] }
path "forge/{{identity.entity.name}}/*" { capabilities = ["read", "update", "create", "delete", "sudo"] }
"""
# As releases up to 0.6.0 have written it.
FORMER_EVERYBODY_POLICY: Final = EVERYBODY_POLICY.replace('["read", "update", "sudo"]', '["read", "update"]')

ADMINISTRATORS: Final = "aspen-admins"  # many clusters have a group `admins` with other rights
# The rule is additive, or the narrower rules of `people` would hide it.
ADMINISTRATORS_POLICY: Final = """\
path "*" {
  capabilities = ["create", "read", "update", "patch", "delete", "list", "sudo"]
  additive     = true
}
"""


def makes_administrators(rules: Iterable[AclRule]) -> bool:
    """Whether the policy ADMINISTRATORS with these rules is the built-in one, perhaps edited.

    An upgraded cluster may have its own policy of that name, but no earlier release stored additive rules.
    """
    return any(rule.is_additive for rule in rules)
