"""Compares the lists of people in a repository's policy before and after a command."""

from collections.abc import Mapping
from typing import Any

from aspenfs.console.removals import print_removals


def print_policy_removals(before: Mapping[str, Any], after: Mapping[str, Any]) -> None:
    """Prints who has lost a role, or their place in a rule. The arguments have the fields of a policy."""
    print_removals(_roles(before), _roles(after))
    # A rule that is gone, or names nobody any more, has shut no writer out.
    remaining = _rule_lists(after)
    former = {title: names for title, names in _rule_lists(before).items() if remaining.get(title)}
    print_removals(former, remaining)


def _roles(policy: Mapping[str, Any]) -> dict[str, list[str]]:
    return {
        role: policy.get(role, []) for role in ("readers", "contributors", "writers", "reporters", "admins")
    }


def _rule_lists(policy: Mapping[str, Any]) -> dict[str, list[str]]:
    lists: dict[str, list[str]] = {}
    for rule in policy["rules"]:
        lists.setdefault(f"the pushers of {rule['refs']}", []).extend(rule["who"])
        lists.setdefault(f"the reviewers of {rule['refs']}", []).extend(rule["reviewers"])
    return lists
