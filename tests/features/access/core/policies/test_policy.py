"""Policies: what they allow, which rule counts, and that a fault in their text is named."""

import json
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.policies.policy import (
    DEFAULT_TEXT,
    ROOT_POLICY,
    Acl,
    AclPolicy,
    ScopedAcl,
    matches,
)
from aspenfs.features.access.core.policies.policy_store import PolicyStore
from aspenfs.features.access.core.policies.rules import WITHHELD, unknown_templates
from aspenfs.features.access.core.request import CallerIdentity, SecretsOperation
from tests.support.secrets.engines import bench, run

READ, UPDATE, LIST = SecretsOperation.READ, SecretsOperation.UPDATE, SecretsOperation.LIST
NAME, ID, TEAM = (f"identity.entity.{field}" for field in ("name", "id", "metadata.team"))


def acl(*texts: str, entity: str = "") -> Acl:
    return Acl([AclPolicy.parse(f"p{number}", text) for number, text in enumerate(texts)], entity)


def rule(path: str, *capabilities: str, **more: Any) -> str:
    """A policy of one rule."""
    return json.dumps({"path": {path: {"capabilities": capabilities, **more}}})


def test_a_path_without_a_rule_is_refused_and_the_error_names_it() -> None:
    with pytest.raises(errors.AccessDenied, match="permission denied: no policy allows read on b"):
        acl(rule("a", "read")).check(SecretsOperation.READ, "b")
    acl(rule("a", "read")).check(SecretsOperation.READ, "a")


def test_root_may_do_everything_and_default_what_concerns_the_own_token() -> None:
    root = Acl([ROOT_POLICY, AclPolicy.parse("x", rule("a", "deny"))])
    assert root.capabilities("a") == ["root"]
    root.check(SecretsOperation.DELETE, "a", sudo=True)
    default = acl(DEFAULT_TEXT)
    default.check(SecretsOperation.READ, "auth/token/lookup-self")
    assert default.capabilities("secret/data/a") == ["deny"]


@pytest.mark.parametrize("operation", list(SecretsOperation))
def test_a_capability_allows_its_operation_alone(operation: SecretsOperation) -> None:
    for capability in SecretsOperation:
        assert acl(rule("a", capability.value)).allows(operation, "a") is (capability is operation)


def test_sudo_is_asked_for_where_a_path_needs_it() -> None:
    assert not acl(rule("a", "read")).allows(SecretsOperation.READ, "a", sudo=True)
    assert acl(rule("a", "read", "sudo")).allows(SecretsOperation.READ, "a", sudo=True)


def test_deny_wins_over_what_other_policies_allow_in_any_order() -> None:
    for texts in (
        (rule("a/*", "read"), rule("a/*", "deny")),
        (rule("a/*", "deny"), rule("a/*", "read")),
        (rule("a/*", "read", "deny"),),
        (rule("a/*", "read", "sudo", "update"), rule("a/b", "deny")),
    ):
        assert acl(*texts).capabilities("a/b") == ["deny"]
        assert not acl(*texts).allows(SecretsOperation.READ, "a/b")


def test_several_policies_are_a_union_for_the_same_path() -> None:
    both = acl(rule("a", "read"), rule("a", "update", "list"))
    assert both.capabilities("a") == ["list", "read", "update"]


@pytest.mark.parametrize(
    ("paths", "asked", "counts"),
    [  # the examples of Vault's documentation of priorities, and their borders
        (["secret/*", "secret/foo"], "secret/foo", "secret/foo"),
        (["secret/*", "secret/f*"], "secret/foo", "secret/f*"),
        (["secret/+/+/foo/*", "secret/*"], "secret/a/b/foo/c", "secret/*"),
        (["secret/+/+/foo/*", "secret/+/b/foo/*"], "secret/a/b/foo/c", "secret/+/b/foo/*"),
        (["foo/+/bar", "foo/ba*"], "foo/bar/bar", "foo/ba*"),
        (["foo/+/bar", "foo/+/ba*"], "foo/x/bar", "foo/+/bar"),
        (["foo/+", "foo/*"], "foo/x", "foo/+"),
        (["+/x", "a*"], "a/x", "a*"),
        (["+/x", "*"], "a/x", "+/x"),
        (["*"], "anything/at/all", "*"),
        (["secret/*"], "secret", None),
        (["secret/+"], "secret/a/b", None),
        (["secret/+/b"], "secret/b", None),
        (["a+b/c"], "a+b/c", "a+b/c"),
        (["a+b/c"], "axb/c", None),
        (["/secret/a"], "secret/a", "/secret/a"),
    ],
)
def test_the_most_specific_rule_counts(paths: list[str], asked: str, counts: str | None) -> None:
    for order in (paths, paths[::-1]):
        policy = acl(*(rule(path, "read" if path == counts else "update") for path in order))
        assert policy.capabilities(asked) == (["read"] if counts else ["deny"])


def _reference(paths: list[str], asked: str) -> str | None:
    """Vault's priorities, written down as its documentation has them, without regard to speed."""
    if asked in paths:
        return asked

    def matches(path: str) -> bool:
        segments = [
            "[^/]*" if segment == "+" else re.escape(segment) for segment in path.rstrip("*").split("/")
        ]
        return re.fullmatch("/".join(segments) + (".*" if path.endswith("*") else ""), asked) is not None

    def priority(path: str) -> tuple[int, bool, int, int, str]:
        first = re.search(r"(?:^|(?<=/))\+(?=/|$)|\*$", path)
        assert first is not None
        plus = path.split("/").count("+")
        return first.start(), not path.endswith("*"), -plus, len(path.rstrip("*")), path.rstrip("*")

    found = [path for path in paths if ("*" in path or "+" in path.split("/")) and matches(path)]
    return max(found, key=priority, default=None)


_SEGMENT = st.sampled_from(["a", "ab", "b", "+"])
_PATH = st.builds(
    lambda segments, end: "/".join(segments) + end,
    st.lists(_SEGMENT, min_size=1, max_size=4),
    st.sampled_from(["", "", "/*", "*"]),
).filter(lambda path: not path.endswith("+*"))


@given(
    st.lists(_PATH, min_size=1, max_size=8, unique=True),
    st.lists(st.sampled_from(["a", "ab", "b", "abc", ""]), min_size=1, max_size=5),
)
def test_any_set_of_rules_has_vaults_priorities(paths: list[str], segments: list[str]) -> None:
    asked = "/".join(segments).strip("/") or "a"
    counts = _reference(paths, asked)
    policy = acl(*(rule(path, "read" if path == counts else "update") for path in paths))
    assert policy.capabilities(asked) == (["read"] if counts else ["deny"])


def test_a_directory_is_listed_with_and_without_its_slash() -> None:
    for path in ("a/b", "a/b/", "a/b/*", "a/+", "a/+/", "a/*"):
        for asked in ("a/b", "a/b/"):
            assert acl(rule(path, "list")).allows(SecretsOperation.LIST, asked), (path, asked)
    assert not acl(rule("a/*", "list"), rule("a/b/*", "deny")).allows(SecretsOperation.LIST, "a/b")
    assert not acl(rule("a/*", "list"), rule("a/b", "deny")).allows(SecretsOperation.LIST, "a/b/")


def test_parameters_are_allowed_denied_and_required() -> None:
    def allows(data: dict[str, object], **more: Any) -> bool:
        return acl(rule("a", "update", **more)).allows(SecretsOperation.UPDATE, "a", data)

    allowed = {"allowed_parameters": {"Size": ["1", 2, "big*"], "any": []}}
    assert allows({"size": 1, "ANY": "x"}, **allowed)
    assert allows({"size": "bigger"}, **allowed)
    assert not allows({"size": 3}, **allowed)
    assert not allows({"other": 1}, **allowed)
    assert allows({"other": 1, "size": 2}, allowed_parameters={"*": [], "size": [2]})
    assert not allows({"other": 1, "size": 3}, allowed_parameters={"*": [], "size": [2]})

    denied = {"denied_parameters": {"mode": ["*root*", True]}}
    assert allows({"mode": "user", "x": 1}, **denied)
    assert not allows({"mode": "my root"}, **denied)
    assert not allows({"MODE": "true"}, **denied)
    assert not allows({"mode": "root", "MODE": "user"}, **denied)
    assert not allows({"x": 1}, denied_parameters={"*": []})
    assert allows({}, denied_parameters={"*": []})

    assert not allows({"x": 1}, required_parameters=["Owner"])
    assert allows({"owner": ""}, required_parameters=["Owner"])


def test_a_wrapping_ttl_is_demanded_within_its_limits() -> None:
    policy = acl(rule("a", "read", min_wrapping_ttl="1m", max_wrapping_ttl=90))
    possible = [
        ttl for ttl in (0, 59, 60, 90, 91) if policy.allows(SecretsOperation.READ, "a", wrap_ttl_s=ttl)
    ]
    assert possible == [60, 90]


def test_a_template_is_the_entity_and_never_more_than_its_name() -> None:
    text = rule("home/{{identity.entity.name}}/*", "read")
    assert acl(text, entity="ann").allows(SecretsOperation.READ, "home/ann/x")
    assert not acl(text, entity="ann").allows(SecretsOperation.READ, "home/bob/x")
    for entity in ("", "+", "*", "ann/x"):
        assert acl(text, entity=entity).capabilities("home/ann/x/y") == ["deny"]


def test_a_name_with_a_star_makes_no_pattern_of_a_template_at_the_end() -> None:
    text = rule("home/{{identity.entity.name}}", "read")
    assert acl(text, entity="ann").allows(SecretsOperation.READ, "home/ann")
    assert not acl(text, entity="a*").allows(SecretsOperation.READ, "home/ann")


def test_the_older_words_are_understood() -> None:
    assert acl('path "a" { policy = "write" }').capabilities("a") == [
        "create",
        "delete",
        "list",
        "read",
        "update",
    ]
    assert acl('path "a" { policy = "read" }').capabilities("a") == ["list", "read"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            'path "a" {\n  capabilities = ["raed"]\n}',
            "policy p0: line 2: raed is not a capability; expected one of create",
        ),
        (
            'path "a" {\n\n  capabilitys = ["read"]\n}',
            "line 3: capabilitys is unknown; expected one of capabilities",
        ),
        ('paths "a" {}', "line 1: paths is unknown"),
        (
            'path "a" {\n capabilities = ["read"]\n capabilities = ["list"]\n}',
            "line 3: capabilities appears twice",
        ),
        ('path "a" { capabilities = [1] }', "line 1: capabilities must be a list of strings"),
        ('path "a" { policy = "wirte" }', "line 1: policy must be one of deny, read, write, sudo"),
        ('path "a/*/b" {}', "a/*/b: * is only allowed at the end"),
        ('path "a/+*" {}', "a/+*: +* is not allowed"),
        ('path "" {}', "line 1: the path is empty"),
        ('path "a\u200bb" {}', "invisible character, U+200B"),
        ('path "{{identity.entity.nam}}" {}', "{{identity.entity.nam}} is unknown"),
        ('path "{{identity" {}', "opens with {{ but has no closing }}"),
        ('path "a" { min_wrapping_ttl = "x" }', "line 1: min_wrapping_ttl: 'x' is not a duration"),
        ('path "a" { min_wrapping_ttl = 9\n max_wrapping_ttl = 8 }', "max_wrapping_ttl is less"),
        ('path "a" { allowed_parameters = { b = "c" } }', "line 1: b must be a list of values"),
        ('path "a" { control_group = {} }', "control_group is unknown"),
        ('path = "a"', "path needs a block"),
        ('{"path": {"a": 1}}', "a needs a block"),
    ],
)
def test_what_is_not_understood_is_refused_with_its_line(text: str, message: str) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        acl(text)
    assert message in str(caught.value)


def test_json_may_hold_rules_in_lists_as_programs_write_them() -> None:
    text = '{"path": [{"a": [{"capabilities": ["read"]}]}, {"a": {"capabilities": ["list"]}}]}'
    assert acl(text).capabilities("a") == ["list", "read"]


def limited(word: str, values: str, more: str = "") -> Acl:
    return Acl(
        [
            AclPolicy.parse(
                "p", f'path "a" {{ capabilities = ["update"], {word} = {{ n = {values} }} {more} }}'
            )
        ]
    )


@pytest.mark.parametrize(
    ("values", "refused", "passed"),
    [
        (
            '["admin"]',
            [["admin"], "admin,web", "web, admin", ["web", " admin"], "Admin", ["web,ADMIN"], [["admin"]]],
            ["web", ["web", "admins"], [], "", None, {"admin": 1}],
        ),
        ('["ad*"]', [["web", "admin"], "web,admin"], [["bad"]]),
        ("[1]", [1, "1", "01", 1.0, [2, 1], "2,1", "1s"], [10, True, "x"]),
        ("[true]", [True, "true", "T", "yes", 1, "1"], [False, "no", 2]),
        ("[false]", [False, "0", 0, "", "off"], [True, "x"]),
        ('["1h"]', ["1h", "60m", 3600, "3600", 3600.5], ["2h", 60]),
        ('[{ a = "b" }]', [{"a": "b"}, [{"a": "b"}]], [{"a": "c"}, "b"]),
    ],
)
def test_a_denied_value_is_denied_in_every_spelling(values: str, refused: list, passed: list) -> None:
    rights = limited("denied_parameters", values)
    assert [
        value for value in refused + passed if rights.allows(SecretsOperation.UPDATE, "a", {"n": value})
    ] == passed


@pytest.mark.parametrize(
    ("values", "refused", "passed"),
    [
        (
            '["web", "db"]',
            [["web", "admin"], "web,admin", "Web", {"web": 1}, None, "", ","],
            [["web"], ["db", "web"], "web, db", []],
        ),
        ('["web-*"]', ["web-1,admin", ["web-1,admin"]], ["web-1,web-2", ["web-1"]]),
        ('["*web*"]', [["web", "admin"]], [["a-web"]]),
        ('["a, *"]', ["a, b, c"], ["a, b"]),
        ('[["a", "b"]]', ["a", ["a", "b", "c"]], [["a", "b"]]),
        ("[1, 2]", [[1, 3], True], [[1, 2], "1,2", 2]),
        ('[{ a = "b" }]', [{"a": "b", "c": "d"}], [{"a": "b"}]),
    ],
)
def test_a_list_is_allowed_if_each_of_its_items_is(values: str, refused: list, passed: list) -> None:
    rights = limited("allowed_parameters", values)
    assert [
        value for value in refused + passed if rights.allows(SecretsOperation.UPDATE, "a", {"n": value})
    ] == passed


def test_a_denied_parameter_without_values_is_denied_with_any() -> None:
    rights = limited("denied_parameters", "[]")
    assert not rights.allows(SecretsOperation.UPDATE, "a", {"n": "anything"})
    assert rights.allows(SecretsOperation.UPDATE, "a", {"other": "anything"})


def test_an_empty_value_does_not_stand_in_for_a_required_one() -> None:
    rights = limited("allowed_parameters", '["1h"]', 'required_parameters = ["n"]')
    assert [
        value for value in ("", [], None, "1h") if rights.allows(SecretsOperation.UPDATE, "a", {"n": value})
    ] == ["1h"]
    assert rights.allows(SecretsOperation.UPDATE, "a", None)
    assert not limited("denied_parameters", '["x"]', 'required_parameters = ["n"]').allows(
        SecretsOperation.UPDATE, "a", {"n": None}
    )


BARE_CR = (
    '# the team\rpath "a" { capabilities = ["read"] } // all of it\rpath "b" { capabilities = ["read"] }\r'
)


def test_a_bare_cr_ends_a_comment_and_a_line() -> None:
    assert [rule.path for rule in AclPolicy.parse("p", BARE_CR).rules] == ["a", "b"]
    with pytest.raises(errors.InvalidArgument, match="line 5"):
        AclPolicy.parse("p", BARE_CR + "\r\nwrong = 1")


def test_a_stored_policy_that_is_valid_only_as_it_was_formerly_read_still_holds() -> None:
    async def main() -> None:
        storage = bench().storage
        policies = PolicyStore(storage)
        await storage.commit({"policy/old": b'# one\rcomment!\npath "a" { capabilities = ["read"] }'})
        assert (await policies.acl(CallerIdentity(name="", policies=["old"]))).allows(
            SecretsOperation.READ, "a"
        )

    run(main)


def templated(text: str, values: dict[str, str]) -> Acl:
    """Returns ann's rules. Beside those of `text`, she may list everything."""
    return Acl([AclPolicy.parse("all", rule("*", "list")), AclPolicy.parse("p", text)], "ann", values.items())


@pytest.mark.parametrize(
    ("template", "values", "value"),
    [
        (NAME, {NAME: "other"}, "ann"),
        (ID, {}, "ann"),
        (ID, {ID: "17"}, "17"),
        (TEAM, {TEAM: "ops"}, "ops"),
    ],
)
def test_a_withheld_value_grants_nothing_and_still_denies(template: str, values: dict, value: str) -> None:
    granting, denying = (rule(f"home/{{{{{template}}}}}", word) for word in ("read", "deny"))
    withheld = values | {WITHHELD + (NAME if value == "ann" else template): value}
    unrelated = values | {WITHHELD + (TEAM if value == "ann" else NAME): value}
    assert templated(granting, unrelated).allows(READ, f"home/{value}")
    assert not templated(granting, withheld).allows(READ, f"home/{value}")
    assert not templated(denying, withheld).allows(LIST, f"home/{value}")
    assert templated(denying, withheld).allows(LIST, "home/bob")


def test_a_value_that_is_no_plain_segment_widens_a_deny_and_a_missing_one_does_not() -> None:
    template = f"{{{{{TEAM}}}}}"
    for pattern, paths in (
        (f"a/{template}/b", {"a/+/b", "a/*"}),
        (f"a/x{template}/b/{template}*", {"a/+/b/*", "a/x*"}),
    ):
        assert templated(rule(pattern, "deny"), {TEAM: "x/y"}).patterns() == {"*", *paths}
        assert templated(rule(pattern, "deny"), {}).patterns() == {"*"}
    assert unknown_templates(f"{template} {{{{name}}}}") == ["name"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (rule("a", "deny", additive=True), "an additive rule cannot deny"),
        (rule("a", "read", additive=False), "additive can only be true"),
        (rule("a", policy=["read"]), "policy must be one of"),
        (rule("a\xa0", "deny"), "invisible character"),
        ('path "a" { denied_parameters "b" { c = [] } }', "unexpected b"),
    ],
)
def test_a_rule_that_would_not_do_what_it_says_is_refused(text: str, message: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=message):
        acl(text)


@pytest.mark.parametrize(
    ("limits", "allowed_s"),
    [
        ([{"max_wrapping_ttl": 60}], [1, 60]),
        ([{"min_wrapping_ttl": 60, "max_wrapping_ttl": 60}], [60]),
        ([{"max_wrapping_ttl": 60}, {}], [1, 60]),
        ([{}, {"max_wrapping_ttl": 60}], [1, 60]),
        ([{"max_wrapping_ttl": 61}, {"max_wrapping_ttl": 60}], [1, 60]),
    ],
)
def test_a_longest_wrapping_ttl_demands_wrapping_also_beside_another_policy(limits, allowed_s) -> None:
    rules = acl(*(rule("a", "read", **limit) for limit in limits))
    assert [ttl_s for ttl_s in (0, 1, 60, 61) if rules.allows(READ, "a", wrap_ttl_s=ttl_s)] == allowed_s


@pytest.mark.parametrize(
    ("first", "second", "passing"), [(["x"], ["y"], "z"), ([], ["y"], ""), (["x"], [], "")]
)
def test_the_denied_values_of_two_policies_add_up(first: list, second: list, passing: str) -> None:
    rules = acl(*(rule("a", "update", denied_parameters={"b": values}) for values in (first, second)))
    assert "".join(value for value in "xyz" if rules.allows(UPDATE, "a", {"b": value})) == passing


@pytest.mark.parametrize(
    ("pattern", "refused", "passed"),
    [
        (3600, "2h,1h", "2h,3h"),
        ("*-prod", "db-prod", "db-test"),
        ("*1", 1.0, 1.5),
        ([{"c": 1}], [{"c": 1}], [{"c": 2}]),
    ],
)
def test_a_denied_value_is_found_in_a_list_and_by_its_ending(pattern, refused, passed) -> None:
    rules = acl(rule("a", "update", "list", denied_parameters={"b": [pattern]}))
    assert not rules.allows(UPDATE, "a", {"b": refused})
    assert rules.allows(UPDATE, "a", {"b": passed})
    assert rules.allows(LIST, "a", {"b": refused})


def test_a_single_required_parameter_needs_no_list() -> None:
    rules = acl(rule("a", "update", required_parameters="id"))
    assert rules.allows(UPDATE, "a", {"id": 1})
    assert not rules.allows(UPDATE, "a", {"i": 1, "d": 1})


def test_no_spelling_of_a_path_gets_around_its_rule() -> None:
    assert not acl(rule("a/*", "read"), rule("a/+", "deny")).allows(READ, "a/*")
    assert not acl(rule("a/b/*", "list"), rule("a/+", "deny")).allows(LIST, "a/b")
    for more in ({}, {"additive": True}):
        assert acl(rule("keys/", "list", **more)).allows(LIST, "keys")
        assert not acl(rule("keys/", "list", **more)).allows(LIST, "keys//")


def test_a_deny_counts_for_a_prefix_only_if_it_decides_a_path_that_has_it() -> None:
    rules = acl(rule("a/*", "deny"), rule("a/b/*", "read"), rule("a/bb/c", "deny"), rule("a/b/x*", "deny"))
    assert rules.allows_all(READ, "a/b/c")
    assert not rules.allows_all(READ, "a/b/")
    root = Acl([ROOT_POLICY, AclPolicy.parse("x", rule("a/*", "deny"))])
    assert root.allows_all(READ, "a/")
    assert root.allows_freely(READ, "a/b")


def share(*sections: str) -> list[str]:
    """Returns additive rules for app/ in these sections of secret/."""
    return [
        f'path "secret/{section}/app/*" {{ capabilities = ["read", "update"], additive = true }}'
        for section in sections
    ]


def test_a_share_for_writing_changes_no_secret_whose_data_is_denied() -> None:
    whole = "\n".join(share("data", "metadata", "undelete"))
    denied = rule("secret/data/app/db*", "deny")
    rules = acl(whole, denied, rule("secret/data/app/db-test", "update"))
    for section in ("metadata", "undelete"):
        assert rules.capabilities(f"secret/{section}/app/db") == ["read"]
        assert rules.capabilities(f"secret/{section}/app/db-test") == ["read", "update"]
        assert rules.capabilities(f"secret/{section}/app/web") == ["read", "update"]
    assert acl(*share("metadata"), denied).capabilities("secret/metadata/app/db") == ["read", "update"]


def test_an_additive_rule_opens_no_copy_of_what_the_caller_cannot_read() -> None:
    assert acl(rule("app/db.*", "read", additive=True)).capabilities("app/db.bak") == ["deny"]
    named = rule("app/db.bak", "read", additive=True)
    assert acl(named).capabilities("app/db.bak") == ["read"]
    assert acl(named, rule("app/db", "deny")).capabilities("app/db.bak") == ["deny"]


def test_only_rules_that_grant_something_lead_through_directories() -> None:
    additive = [rule(path, "read", additive=True) for path in ("a/closed/x", "a/closed/y*", "a/exact")]
    denies = rule("a/closed/*", "deny"), rule("a/exact", "deny")
    rules = acl(rule("a/b/c", "read"), rule("a/d*", "read"), *denies, *additive)
    assert [name for name in ("b", "db", "e", "closed", "exact") if rules.reaches(f"a/{name}")] == ["b", "db"]
    assert rules.named_in("a") == ["b"]
    assert rules.named_in("other") == []


def test_a_directory_may_be_made_only_where_something_may_be_created_below_it() -> None:
    rules = acl(rule("a/+/c", "create"), rule("a/closed/*", "deny"), rule("b", "create"), rule("c/x", "read"))
    assert [path for path in ("a", "a/b", "a/closed", "b", "c") if rules.creates_below(path)] == ["a", "a/b"]


def test_the_questions_about_rules_get_exact_answers() -> None:
    rules = acl(rule("a", "read", "sudo"), rule("B/*", "read"), rule("c", "sudo", "list", additive=True))
    assert rules.sudo_paths(READ) == ["a"]
    assert rules.paths(READ) == ["B/*", "a"]
    assert rules.listed() == [("B/*", ["read"], ["p1"]), ("a", ["read", "sudo"], ["p0"])]
    assert [path for path in ("a", "B/x", "c", "d") if rules.names(path)] == ["a", "c"]
    assert [path for path in ("a", "B/x", "d") if rules.has_capitals(path)] == ["B/x"]
    assert [path for path in ("a", "a/b", "c/b") if matches("a/+", path)] == ["a/b"]
    assert Acl([], limit=rules).patterns() == {"a", "B/*", "c"}
    assert Acl([ROOT_POLICY]).paths(READ) == ["*"]
    assert Acl([ROOT_POLICY]).listed() == [("*", ["root"], ["root"])]


def test_a_scope_shows_only_the_names_that_its_owner_reaches() -> None:
    scope = dict.fromkeys(("a/own", "a/other", "a/db.bak"), ("read",))
    scoped = ScopedAcl(scope, [Acl([ROOT_POLICY]), acl(rule("a/own", "read"), rule("a/db.bak", "read"))])
    assert scoped.named_in("a") == ["db.bak", "own"]
    assert scoped.names_for_reading("a/db.bak")
