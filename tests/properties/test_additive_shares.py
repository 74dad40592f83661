"""Under any policies, an additive share takes no right away, lifts no `deny`, and otherwise holds."""

import re

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.logins.grant_texts import ADDITIVE, line, with_lines
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.request import CallerIdentity, SecretsOperation

PATHS = ["a", "b", "a/a", "a/b", "a/b.old", "b/b", "a/b/a"]
OPERATIONS = [SecretsOperation(word) for word in ("read", "update", "list")]
# The ways in which entrances ask: with fields, before those are known, by etcd's API, and for sudo.
WAYS = [{"data": {"x": 1}}, {"data": None}, {"is_free": True}, {"is_prefix": True}, {"sudo": True}]

patterns = st.sampled_from([*PATHS, "*", "+", "a*", "a/*", "a/+", "+/b", "+/*", "a/b*", "a/b/", "a/b/*"])
keywords = st.sampled_from([[], [], ["additive = true"], ['denied_parameters = { "x" = [] }']])
words = st.lists(st.sampled_from(["read", "update", "list", "sudo"]), unique=True)
granting_rules = st.lists(st.builds(line, patterns, words, keywords), max_size=4)


def is_matched(pattern, path):
    return bool(re.fullmatch(re.escape(pattern).replace(r"\*", ".*").replace(r"\+", "[^/]*"), path))


def is_denied(denied, operation, path):
    """Whether a deny concerns a request: by its path, the folder that it lists, or a copy's original."""
    other = {"list": f"{path}/", "read": path.removesuffix(".old")}.get(operation.value, path)
    return any(is_matched(pattern, one) for pattern in denied for one in (path, other))


def subject_with(*texts):
    return Subject(CallerIdentity(name="ann"), Acl(AclPolicy.parse("p", text) for text in texts))


@settings(max_examples=200, deadline=None)
@given(granting_rules, st.lists(patterns, max_size=2), patterns, st.booleans())
@example([], ["a/b"], "a/b.old", False)
@example([], ["a/b/*"], "a/*", False)
@example([line("a/*", ["update"])], [], "a/b", False)
def test_a_share_adds_its_rights_exactly_where_no_deny_matches(granting, denied, shared, writes):
    written = [*granting, *(line(pattern, ["deny"]) for pattern in denied)]
    before = subject_with(*written)
    after = subject_with(*written, with_lines("", ADDITIVE.lines([shared], writes=writes)))
    for path in PATHS:
        assert after.acl.reaches(path) >= before.acl.reaches(path)
        for operation in OPERATIONS:
            had = [decide(before, operation, path, **way).is_allowed for way in WAYS]
            has = [decide(after, operation, path, **way).is_allowed for way in WAYS]
            assert all(new >= old for old, new in zip(had, has, strict=True)), (operation, path)
            is_given = is_matched(shared, path) and (writes or operation.value != "update")
            is_copy = path.endswith(".old")
            if any(is_matched(pattern, path) for pattern in denied) and not is_copy:
                assert has == had, (operation, path)
            elif is_denied(denied, operation, path):
                assert not has[0] or could_without_the_share(before, operation, path), (operation, path)
            elif is_given and not is_copy:
                assert all(has[:3]), (operation, path)
            elif not is_copy and not is_matched(shared, f"{path}/"):
                assert has == had, (operation, path)
            assert_answers_agree(after, operation, path)


def could_without_the_share(subject, operation, path):
    """Whether written rules override the deny for a request, or for the original of a copy."""
    return any(subject.acl.allows(operation, one, None) for one in (path, path.removesuffix(".old")))


def assert_answers_agree(subject, operation, path):
    """The explanation, sys/capabilities, the way through folders and etcd's ranges follow the decision."""
    decision = decide(subject, operation, path, data=None)
    assert decision.is_allowed == bool(re.search(f" allows (?!only).*{operation.value}", decision.rule))
    if operation.value == "list":
        return
    assert decision.is_allowed == (operation.value in subject.acl.capabilities(path))
    assert subject.acl.reaches(path) >= decision.is_allowed
    if decide(subject, operation, path, is_prefix=True).is_allowed:
        assert all(subject.acl.allows_freely(operation, one) for one in PATHS if one.startswith(path))


@pytest.mark.parametrize("body", ["additive = false", 'additive = true, capabilities = ["deny"]'])
def test_the_keyword_has_one_meaning(body):
    with pytest.raises(errors.InvalidArgument, match="additive"):
        AclPolicy.parse("p", f'path "a" {{ {body} }}')
