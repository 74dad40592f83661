"""Conversions between formats, rare spellings, and damaged metadata."""

import json
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.crypto.sops import formats, yaml_scalars
from aspenfs.crypto.sops.metadata import KEYS_MAX
from aspenfs.crypto.sops.values import EmptyContainer
from tests.support.secrets.sops_sealing import opened, original, sealed

AWKWARD = {"a": "x #y", "b": "one\ntwo", "c": " padded ", "d": '"quoted"', "e": "end\\", "f": "x;y", "g": ""}


@pytest.mark.parametrize(
    ("format", "data"),
    [
        ("ini", {"one": AWKWARD, "two": {"a": "b"}}),
        ("dotenv", AWKWARD),
        ("yaml", {**AWKWARD, "h": None, "i": " one\ntwo\n\n", "j": "2020-13-45"}),
        ("binary", {"data": "one\ntwo"}),
    ],
)
def test_converted_values_come_back_unchanged(format: str, data: Any) -> None:
    encrypted = sealed(formats.write(format, data), format)
    assert opened(encrypted, format).data == data
    shown = json.loads(original(encrypted, "decrypt", format, "--output-type", "json"))
    assert {name: shown[name] for name in data} == data


@pytest.mark.parametrize(
    ("format", "data", "cause"),
    [
        ("binary", {"a": "b"}, "`data` is missing"),
        ("binary", ["a"], "a list cannot be written"),
        ("dotenv", ["a"], "a list cannot be written"),
        ("ini", {"s": {"a": '`\n""" x\n`'}}, "cannot be written in the INI format"),
    ],
)
def test_values_that_a_format_cannot_hold_are_refused(format: str, data: Any, cause: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=cause):
        formats.write(format, data)


def test_a_comment_behind_the_header_of_a_block_is_kept_and_encrypted() -> None:
    encrypted = sealed("a:\n  b: | # a note\n    one\n")
    assert b"a note" not in encrypted
    assert b"# a note" in opened(encrypted).plain
    assert opened(encrypted).data == {"a": {"b": "one\n"}}


def test_a_comment_opens_after_its_indent_was_changed() -> None:
    encrypted = sealed("a:\n  # a note\n  b: 1\nc: 2\n").split(b"\n")
    encrypted[1:3] = encrypted[2], encrypted[1].lstrip()
    assert b"# a note" in opened(b"\n".join(encrypted)).plain


def test_ini_has_continued_lines_and_its_metadata_anywhere() -> None:
    values, mark, metadata = sealed("[s]\na = one\\\ntwo\n", "ini").partition(b"[sops]")
    file = opened(mark + metadata + values, "ini")
    assert file.data == {"s": {"a": "onetwo"}}
    assert b"sops" not in file.plain


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"age": []}, "lists no master keys"),
        ({"age": "x"}, "age: must be a list"),
        ({"age": ["x"]}, "must be a list of mappings"),
        ({"age": [{}] * (KEYS_MAX + 1)}, "master keys"),
        ({"age": [], "key_groups": ["x"]}, "0: must be a mapping"),
        ({"mac": 1}, "mac: must be a string"),
        ({"age": [], "key_groups": [{"age": [{}]}] * 2, "shamir_threshold": "x"}, "must be an integer"),
    ],
)
def test_damaged_metadata_is_named(change: Any, cause: str) -> None:
    file = json.loads(sealed('{"a": 1}', "json"))
    file["sops"] |= change
    with pytest.raises(errors.InvalidArgument, match=cause):
        opened(json.dumps(file).encode(), "json")


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("mac__map_a", "contradicts"),
        ("age__map_a", "both a list and a mapping"),
        ("a" + "__map_a" * 11, "nested too deeply: the limit is 10 levels"),
    ],
)
def test_damaged_flat_metadata_is_named(name: str, cause: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=cause):
        opened(sealed("a=1\n", "dotenv") + f"sops_{name}=x\n".encode(), "dotenv")


def test_empty_containers_are_written_as_yaml_without_quotes() -> None:
    assert [yaml_scalars.write(empty, '"') for empty in (EmptyContainer.LIST, EmptyContainer.MAPPING)] == [
        "[]",
        "{}",
    ]
