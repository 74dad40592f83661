"""What people save, and what nobody should: the right values, or an error that names the place, soon."""

import codecs
import json
import time
import tracemalloc
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.crypto.sops import creation_rules, data_keys, document, formats, yaml_events
from aspenfs.crypto.sops.metadata import MasterKey
from aspenfs.crypto.sops.selection import EncryptionRule
from tests.support.secrets.sops_sealing import CLOCK, ENTROPY, RECIPIENTS, opened, original, sealed
from tests.support.sizes import sized

PLAIN = "# note\na: one\nb:\n  - 2\n"


@pytest.mark.parametrize(
    "data", [sealed(PLAIN), sealed('{"a": "one", "b": [2]}', "json")], ids=["yaml", "json"]
)
def test_encrypted_files_open_however_they_were_saved(data: bytes) -> None:
    format = "json" if data.startswith(b"{") else "yaml"
    text = data.decode()
    for saved in (
        text.replace("\n", "\r\n").encode(),
        codecs.BOM_UTF8 + data,
        text.rstrip("\n").encode(),
        f"\n\n{text}\n\n".encode(),
    ):
        assert opened(saved, format).data == {"a": "one", "b": [2]}


@pytest.mark.parametrize("format", ["yaml", "dotenv", "ini"])
def test_plain_files_are_encrypted_however_they_were_saved(format: str) -> None:
    plain = {"yaml": PLAIN, "dotenv": "a=one\n# note\nb=2\n", "ini": "[s]\na=one\n; note\nb=2\n"}[format]
    expected = opened(sealed(plain, format), format).data
    for saved in (
        plain.replace("\n", "\r\n").encode(),
        plain.replace("\n", "\r").encode(),
        codecs.BOM_UTF8 + plain.encode(),
        plain.rstrip("\n").encode(),
    ):
        assert opened(sealed(saved, format), format).data == expected


def test_what_an_alias_stands_for_is_encrypted_in_its_place() -> None:
    plain = (
        "base: &base\n  x: 1\n  y: [a]\none: *base\ntwo:\n  <<: *base\n  x: 2\nthree: [*base, &s word, *s]\n"
    )
    encrypted = sealed(plain)
    assert b"*" not in encrypted
    base = {"x": 1, "y": ["a"]}
    assert opened(encrypted).data == {
        "base": base,
        "one": base,
        "two": {"x": 2, "y": ["a"]},
        "three": [base, "word", "word"],
    }


@pytest.mark.parametrize(
    ("format", "plain", "cause"),
    [
        ("json", '{"a" "hunter2"}', "line 1: invalid JSON: a colon is missing"),
        ("ini", '[s]\na = """hunter2""" b\n', "line 2: the value of 'a' has text after its closing quote"),
        ("yaml", "", "the file is empty"),
        ("yaml", "- a\n", "line 1: the top level must be a mapping, not a list"),
        ("yaml", "hunter2\n", "line 1: the top level must be a mapping, not a single value"),
        ("yaml", "a: 1\nb: hunter2: 3\n", "line 2: invalid YAML"),
        ("yaml", "a: 1\n1: x\n", "line 2: a key must be a string"),
        ("yaml", "[a]: x\n", "line 1: a key must be a string"),
        ("yaml", "a: 1\nb: 2\na: hunter2\n", "line 3: the key 'a' appears twice"),
        ("yaml", "a: *b\n", "line 1: an alias must refer to an anchor"),
        ("yaml", "a: &a [*a]\n", "line 1: an alias must refer to an anchor"),
        ("yaml", "a: \0\n", "not UTF-8 text"),
        ("yaml", "zip: 01234\n", "zip: a number begins with 0"),
        ("yaml", "id: 12345678901234567890\n", "id: a number has more digits"),
        ("yaml", "a: 1\nsops: {mac: x}\n", "the file is already encrypted"),
        ("json", "[1]", "line 1: the top level must be a JSON object"),
        ("json", '{"a": 1,\n"a": 2}', "line 2: the key 'a' appears twice"),
        ("json", '{"a": 1,\n}', "line 2: invalid JSON: expected a key"),
        ("json", '{"a": "hunter2}', "line 1: invalid JSON"),
        ("json", '{"a": 1} hunter2', "line 1: there is data after"),
        ("json", '{"a": 12345678901234567890}', "a: a number has more digits"),
        ("json", '{"a": 1e999}', "line 1: a number is too large"),
        ("json", "", "line 1: the top level must be a JSON object"),
        ("dotenv", "A=1\nhunter2\n", "line 2: expected"),
        ("ini", "[s]\nhunter2\n", "line 2: expected"),
        ("ini", "[s]\na=1\na=2\n", "line 3: the key 'a' appears twice"),
        ("ini", "[s]\n[t]\n[s]\n", "line 3: the section 's' appears twice"),
        ("ini", "[s]\na=hunter;2\n", "s.a: contains # or ;"),
    ],
)
def test_what_can_not_be_encrypted_is_refused_by_place(format: str, plain: str, cause: str) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        sealed(plain, format)
    assert str(caught.value).startswith(cause)
    assert "hunter" not in str(caught.value)


BOMB = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n" + "".join(
    f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]\n" for n in range(1, 12)
)
NESTED = "".join(f"a{n}: &a{n} {'{x: ' * 60}{f'*a{n - 1}' if n else 1}{'}' * 60}\n" for n in range(40))


HUGE = {
    "aliases": ("yaml", BOMB),
    "deep aliases": ("yaml", NESTED),
    "aliases of a long text": ("yaml", f"a: &a {'x' * 1_000_000}\nb: [{'*a, ' * 20_000}]\n"),
    "yaml lists": ("yaml", "a: " + "[" * 100_000),
    "yaml levels": ("yaml", "".join(f"{' ' * depth}a:\n" for depth in range(2_000))),
    "yaml values": ("yaml", "a: [" + "x," * 400_000 + "]"),
    "yaml text": ("yaml", "#" * 5_000_000),
    "json lists": ("json", '{"a": ' + "[" * 1_000_000),
    "json levels": ("json", '{"a": ' * 1_000_000),
    "json values": ("json", json.dumps({"a": [1] * 200_000})),
    "dotenv": ("dotenv", "".join(f"a{n}=1\n" for n in range(200_000))),
    "ini": ("ini", "[s]\n" + "".join(f"a{n}=1\n" for n in range(200_000))),
}


@pytest.mark.parametrize("name", HUGE)
def test_what_would_take_all_time_or_memory_is_refused(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    format, plain = HUGE[name]
    if name in ("yaml values", "json values", "dotenv", "ini"):  # read up to the limit, which takes seconds
        for module, limit in ((document, "SLOTS_MAX"), (yaml_events, "_EVENTS_MAX")):
            monkeypatch.setattr(module, limit, getattr(module, limit) // sized(20, long=1))
    started = time.process_time()
    with pytest.raises(errors.InvalidArgument):
        formats.read_plain(format, plain.encode())
    assert time.process_time() - started < 60


def test_an_alias_bomb_is_refused_in_little_memory() -> None:
    tracemalloc.start()
    try:
        with pytest.raises(errors.InvalidArgument, match=r"too many values.*the limits are [\d,]+ values"):
            formats.read_plain("yaml", BOMB.encode())
        assert tracemalloc.get_traced_memory()[1] < 20 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("format", ["yaml", "json"])
def test_halves_of_characters_are_joined_or_replaced(format: str) -> None:
    encrypted = sealed('{"a": "\\ud83d\\ude00", "b\\udfff": "x\\ud800y"}\n', format)
    assert opened(encrypted, format).data == {"a": "\U0001f600", "b\ufffd": "x\ufffdy"}


def test_bytes_that_are_no_text_come_back_where_a_format_has_room_for_them() -> None:
    latin = "A=Z\u00fcrich\n".encode("latin-1")
    encrypted = original(latin, "encrypt", "dotenv", "--age", RECIPIENTS[0])
    assert opened(encrypted, "dotenv").plain == latin
    for format in ("json", "yaml"):
        encrypted = sealed(latin, "binary")
        with pytest.raises(
            errors.InvalidArgument, match=r"^data: the value contains bytes that are not valid text"
        ):
            assert opened(encrypted, format).plain


def test_many_comments_take_little_memory() -> None:
    tracemalloc.start()
    try:
        assert len(formats.read_plain("yaml", b"#\n" * 20_000 + b"a: 1\n").slots) == 20_001
        assert tracemalloc.get_traced_memory()[1] < 50 << 20
    finally:
        tracemalloc.stop()


def test_an_expression_that_never_ends_is_refused() -> None:
    with pytest.raises(
        errors.InvalidArgument, match=r"encrypted_regex: the regular expression takes too long.*limit 50 ms"
    ):
        sealed(f"{'a' * 60}: 1\n", encrypted_regex="^(a|a)*$b|(a*)*c")


@pytest.mark.parametrize(
    ("rules", "cause"),
    [
        ({"encrypted_regex": "("}, "encrypted_regex: invalid regular expression"),
        ({"encrypted_regex": "a", "encrypted_suffix": "b"}, "cannot be combined"),
        ({"encrypted_regex": 5}, "encrypted_regex: must be a string"),
    ],
)
def test_wrong_rules_are_refused(rules: dict[str, object], cause: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=cause):
        EncryptionRule.of(rules)


RULE = f"age: {RECIPIENTS[0]}"


@pytest.mark.parametrize(
    ("rules", "cause"),
    [
        ("creation_rules: [5]", "rule 1 must be a mapping"),
        ("creation_rules: 5", "rule 1 must be a mapping"),
        ("creation_rules: [{path_regex: '('}]", "path_regex: invalid regular expression"),
        ("creation_rules: [{age: age1xyz}]", "rule 1: line 1: malformed recipient"),
        ("creation_rules: [{path_regex: x}]", "no creation rule matches a.yaml"),
        ("creation_rules: [{}]", "rule 1: no recipients were given"),
        (
            f"creation_rules: [{{key_groups: [{{{RULE}}}, {{{RULE}}}], shamir_threshold: 3}}]",
            "between 2 and 2",
        ),
        ("creation_rules: [{key_groups: [5]}]", "key_groups: must be a list of mappings"),
        ("other: 1", "no creation rule matches a.yaml"),
    ],
)
def test_wrong_creation_rules_are_refused(rules: str, cause: str) -> None:
    with pytest.raises((errors.InvalidArgument, errors.NotFound), match=cause):
        creation_rules.for_file("a.yaml", rules.encode())


SIGNS = """a b 0 1e5 é # [ ] { } , " ' | > &a *a !t = ; ` \\ ? % sops sops: sops_mac= [sops] ENC["""
PIECES = st.sampled_from([*SIGNS.split(), ": ", "\n", "  ", "- ", " #x", "---\n", "...\n", '"""', "\t", "\0"])


@settings(max_examples=sized(75, long=300))
@given(st.lists(PIECES, max_size=25).map("".join) | st.text(max_size=40), st.sampled_from(formats.NAMES))
def test_any_text_comes_back_from_encryption_or_is_refused(plain: str, format: str) -> None:
    try:
        before = formats.read_plain(format, plain.encode("utf-8", "surrogatepass"))
        encrypted = sealed(plain.encode("utf-8", "surrogatepass"), format)
    except errors.InvalidArgument:
        return
    after = formats.read_plain(format, opened(encrypted, format).plain)
    values = [slot.value for slot in before.slots]
    assert repr([slot.value for slot in after.slots]) == repr(values)


@settings(max_examples=sized(50, long=200))
@given(st.binary(max_size=60), st.sampled_from(formats.NAMES))
def test_any_bytes_are_no_encrypted_file(data: bytes, format: str) -> None:
    with pytest.raises(errors.InvalidArgument):
        opened(data, format)


@pytest.mark.parametrize(
    ("format", "plain", "data"),
    [
        ("dotenv", "a=1\n  \nb=\n", {"a": "1", "b": ""}),
        ("yaml", "a: 2024-02-30\n", {"a": "2024-02-30"}),
        ("yaml", "a: !!binary no*base64\n", {"a": "no*base64"}),
        ("yaml", "a: !!binary ä\n", {"a": "ä"}),
        ("yaml", "a: &a []\nb: *a\n", {"a": [], "b": []}),
    ],
)
def test_odd_values_come_back(format: str, plain: Any, data: Any) -> None:
    assert opened(sealed(plain, format), format).data == data


def test_metadata_may_come_first_in_braces() -> None:
    fields = json.loads(sealed('{"a": "one"}', "json"))
    moved = json.dumps({"sops": fields["sops"], "a": fields["a"]}).encode()
    assert json.loads(opened(moved, "yaml").plain) == {"a": "one"}


def test_a_comment_that_the_original_made_an_item_of_a_list_is_no_value() -> None:
    encrypted = original(b"a:\n  # note\n  - one\n", "encrypt", "yaml", "--age", RECIPIENTS[0])
    assert opened(encrypted).data == {"a": ["one"]}


def test_a_repeated_name_is_not_silently_dropped() -> None:
    with pytest.raises(errors.InvalidArgument, match="twice"):
        _ = opened(sealed("a=1\na=2\n", "dotenv"), "dotenv").data


def test_a_key_of_another_kind_is_refused_with_its_cause() -> None:
    found = opened(sealed(PLAIN))
    metadata = replace(found.metadata, groups=[[MasterKey("pgp", {"fp": "AB", "enc": "wrapped"})]])
    with pytest.raises(errors.AccessDenied):
        data_keys.data_key(metadata, [])
    with pytest.raises(errors.InvalidArgument, match="bytes long, not 5"):
        data_keys.data_key(metadata, [], lambda _: b"short")
    with pytest.raises(errors.NotSupported, match="age recipients only"):
        found.rotated(metadata, ENTROPY, CLOCK)
