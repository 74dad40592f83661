"""Founding and unsealing by a file of the host."""

import json
from pathlib import Path
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.service.keyholder.files import FileKeyHolder
from tests.support.secrets.sops_sealing import ENTROPY, KEYS, RECIPIENTS, sealed

GOOD = {"unseal_key": "ab" * 32}


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A SOPS file. Its identity is a systemd credential beside it."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    monkeypatch.delenv("SOPS_AGE_KEY_FILE", raising=False)
    (tmp_path / "aspen-age").write_text(KEYS[0])
    (tmp_path / "a.json").write_bytes(sealed(json.dumps(GOOD), "json"))
    return tmp_path / "a.json"


def test_the_file_that_founded_the_secrets_unseals_them_after_a_restart(file: Path) -> None:
    founded, _ = FileKeyHolder(ENTROPY).found_by_file(str(file))
    holder = FileKeyHolder(ENTROPY)
    holder.open_by_file(str(file), founded.root, [], founded.keyring)
    assert (holder.term, repr(holder)) == (1, "<KeyHolder open>")


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ({"users": {"a": "b"}}, "no unseal_key"),
        ({"unseal_key": "ab" * 33}, "32 bytes long, not 33"),
        ({**GOOD, "polices": "x"}, "unknown section polices"),
        ({**GOOD, "users": "x"}, "users: must be a mapping"),
    ],
)
def test_bad_content_founds_nothing(file: Path, values: Any, cause: str) -> None:
    file.write_bytes(sealed(json.dumps(values), "json"))
    holder = FileKeyHolder(ENTROPY)
    with pytest.raises(errors.InvalidArgument, match=cause):
        holder.found_by_file(str(file))
    assert holder.term == 0


def test_a_missing_or_wrong_file_is_named(file: Path) -> None:
    found, identity = FileKeyHolder(ENTROPY).found_by_file, file.with_name("aspen-age")
    with pytest.raises(errors.InvalidArgument, match="aspen-age contains only auto-unseal keys"):
        found(str(identity))
    identity.write_text(KEYS[1])
    with pytest.raises(errors.AccessDenied, match=r"a\.json: "):
        found(str(file))
    identity.unlink()
    with pytest.raises(errors.NotFound, match=r"no age identity.*aspen-age"):
        found(str(file))
    with pytest.raises(errors.NotFound, match="aspen-age: No such file"):
        found(str(identity))


@pytest.mark.parametrize("content", [b"", b"share 1: abc\n"])
def test_a_file_of_another_kind_is_named_and_no_identity_is_looked_for(file: Path, content: bytes) -> None:
    file.write_bytes(content)
    file.with_name("aspen-age").unlink()
    with pytest.raises(errors.InvalidArgument, match=r"a\.json: must be a SOPS file"):
        FileKeyHolder(ENTROPY).found_by_file(str(file))


@pytest.mark.parametrize("name", ["a.json", "aspen-age"])
def test_a_file_in_utf_16_is_named_with_the_cause(file: Path, name: str) -> None:
    saved = file.with_name(name)
    saved.write_text(saved.read_text(), "utf-16")
    with pytest.raises(errors.InvalidArgument, match=f"{name}: not UTF-8 text.*iconv"):
        FileKeyHolder(ENTROPY).found_by_file(str(file))


def test_an_identity_unseals_although_another_opener_comes_first(file: Path) -> None:
    first, holder = FileKeyHolder(ENTROPY), FileKeyHolder(ENTROPY)
    founded, _ = first.found_by_file(str(file))
    wrapped = [first.wrap_root(recipient) for recipient in reversed(RECIPIENTS)]
    holder.open_by_file(str(file.with_name("aspen-age")), founded.root, wrapped, founded.keyring)
    assert holder.term == 1
