"""Finds the policy whose `deny` a resource would escape by getting another path."""

import re
from collections.abc import Sequence
from dataclasses import replace

from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.policies.rules import DENY


def lifted_deny(policies: Sequence[AclPolicy], old: str, new: str) -> str:
    """Returns the name of a policy that denies at `old` what its holder could do at `new`, or "".

    The holder may have any other of `policies` too, whose rule for `new` could be the more specific one.
    """
    granting = [relevant for policy in policies if (relevant := _for_path(policy, new)).rules]
    for policy in policies:
        narrowed = _for_path(policy, old, new)
        if not (alone := Acl([narrowed])).has_deny(old):
            continue
        if not alone.has_deny(new):
            return policy.name
        for acl in (alone, *(Acl([narrowed, other]) for other in granting)):
            if {*acl.capabilities(new)} - {*acl.capabilities(old), "deny"}:
                return policy.name
    return ""


def _for_path(policy: AclPolicy, *paths: str) -> AclPolicy:
    """Returns the rules that can match one of `paths`. Templates get the values with which they do."""
    matching = []
    for rule in policy.rules:
        # Literal text is at the even positions. The odd ones have a template, a `+` or the final `*`, each of
        # which becomes a group of the pattern: the piece at `at` is the group `at // 2 + 1`.
        pieces = re.split(r"(\{\{.*?\}\}|(?<![^/])\+(?![^/])|\*$)", rule.path, flags=re.DOTALL)
        wild = {"*": "(.*)", "+": "([^/]*)"}
        pattern = "".join(
            wild.get(piece, "([^/]+)") if at % 2 else re.escape(piece) for at, piece in enumerate(pieces)
        )
        # A templated deny binds the holder whose values match the old path, so no other values count.
        for path in paths[:1] if rule.allows & DENY and "{{" in rule.path else paths:
            if match := re.fullmatch(pattern, path):
                filled = (
                    match[at // 2 + 1] if piece[:2] == "{{" else piece for at, piece in enumerate(pieces)
                )
                matching.append(replace(rule, path="".join(filled)))
    return AclPolicy(policy.name, matching)
