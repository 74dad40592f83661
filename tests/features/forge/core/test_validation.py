"""What git writes and what it would not: names, refs, packed-refs."""

import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.forge.core.names import check_ref, check_repository
from aspenfs.features.forge.core.policy import (
    RefRule,
    RepositorySettings,
    pack_settings,
    read_rules,
    read_settings,
)
from aspenfs.features.forge.core.refs.packed import HEADER, parse, read_ref, render

ID = "0123456789abcdef0123456789abcdef01234567"
PARTS = st.sampled_from(
    ["a", "b.", ".a", "x.lock", "é", "a b", "@{", "@", "a..b", "~", "-", "a:b", "", "\x7f", "*"]
)


@given(st.lists(PARTS, min_size=1, max_size=3))
def test_refs_are_called_what_git_allows(parts: list[str]) -> None:
    name = "refs/heads/" + "/".join(parts)
    allowed = not subprocess.run(["git", "check-ref-format", name], check=False).returncode
    try:
        check_ref(name.encode())
    except errors.InvalidArgument:
        assert not allowed, name
    else:
        assert allowed, name


@given(
    st.dictionaries(st.sampled_from([f"refs/heads/{i}".encode() for i in range(20)]), st.just(ID.encode()))
)
def test_packed_refs_say_what_they_were_made_of(refs: dict[bytes, bytes]) -> None:
    assert parse(render(sorted(refs.items()))) == refs


@given(st.binary(max_size=200))
def test_any_bytes_are_refs_or_refused(data: bytes) -> None:
    for read in (parse, read_ref):
        try:
            read(HEADER + data if read is parse else data)
        except errors.InvalidArgument:
            continue


@pytest.mark.parametrize("content", [b"", b"\n", ID[:-1].encode()])
def test_an_incomplete_lock_file_is_no_ref(content: bytes) -> None:
    with pytest.raises(errors.InvalidArgument):
        read_ref(content)


def test_packed_refs_as_git_writes_them_are_read(tmp_path: Path) -> None:
    peeled = f"# pack-refs with: peeled fully-peeled sorted \n{ID} refs/tags/v1\n^{ID}\n".encode()
    assert parse(peeled) == {b"refs/tags/v1": ID.encode()}


@pytest.mark.parametrize("content", [f"{ID} refs/heads/a".encode(), b"x\n", f"{ID} HEAD/../x\n".encode()])
def test_packed_refs_that_git_does_not_write_are_refused(content: bytes) -> None:
    with pytest.raises(errors.InvalidArgument):
        parse(content)


@pytest.mark.parametrize("name", ["demo", "team/demo.git", "a-b_c.d+e/x1"])
def test_names_of_repositories(name: str) -> None:
    assert check_repository(name) == name.removesuffix(".git")


def test_settings_survive_their_row() -> None:
    rules = read_rules([{"refs": "refs/heads/main", "who": ["alice"], "fast_forward": True}])
    settings = RepositorySettings("a", "b", ("*",), ("@x",), rules=rules)
    assert read_settings(pack_settings(settings)) == settings
    assert settings.rules == (RefRule("refs/heads/main", ("alice",), True),)


@pytest.mark.parametrize(
    ("rule", "field"),
    [({"refs": ""}, "refs"), ({"refs": "refs/*", "who": "alice"}, "who"), ({"refs": "refs/*", "ff": 1}, "ff"),
     ({"refs": "refs/*", "fast_forward": 1}, "fast_forward")],
)  # fmt: skip
def test_a_wrong_rule_is_refused_by_its_field(rule: dict[str, object], field: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=f"rule 1: .*{field}"):
        read_rules([rule])
