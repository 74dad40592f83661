"""Which failures end an import, and which cost one secret."""

from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.console.output import Failure
from aspenfs.features.secrets.cli.vault_import.command import ImportRun
from aspenfs.features.secrets.cli.vault_import.importer import (
    DIFFERS,
    FAILED,
    Importer,
    ImportResult,
    LocalSecrets,
    MountPaths,
)
from aspenfs.features.secrets.cli.vault_import.source import Refused, SourceVault
from aspenfs.formats import exact_json
from aspenfs.outgoing.command_client import HttpClient
from tests.features.secrets.core.transit.api import Api


def importing(failure: Any) -> Any:
    """The notes of an import whose mount cannot be made."""
    run = ImportRun(Mock(spec=[]), Mock(), Mock(mount=Mock(side_effect=failure)), Mock(), {})
    run._make("app", {"type": "transit"}, {})
    assert run.counts == {"mounts": {FAILED: 1}}
    return str(run.notes)


def test_a_refusal_is_noted_with_its_text_and_an_odd_answer_without() -> None:
    assert "path in use" in importing(errors.InvalidArgument("path in use"))
    assert "hunter2" not in importing(ValueError("hunter2"))


def test_a_full_disk_ends_the_import() -> None:
    with pytest.raises(errors.NoSpace):
        importing(errors.NoSpace())


def test_a_sealed_source_ends_the_import_and_plain_http_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(HttpClient, "request", Mock(return_value=Mock(status=503, body=b"{}")))
    with pytest.raises(Failure, match="is sealed"):
        SourceVault("http://vault.invalid", "token", None).read("sys/mounts")
    assert "the token and the secrets are not encrypted" in capsys.readouterr().err


def test_a_mount_of_another_type_and_a_deleted_version_are_not_taken() -> None:
    answer = {"errors": [], "data": {"app/": {"type": "pki"}}}
    here = LocalSecrets(lambda: Mock(call=Mock(return_value=Mock(result=answer))))
    taking = Importer(Mock(object=Mock(return_value={"data": None})), here, overwrites=True, dry_run=False)
    assert taking.mount("app", {"type": "kv"}).outcome == FAILED
    with pytest.raises(Refused, match="deleted in the source meanwhile"):
        list(taking._parts("app", "a", [1]))
    answer["errors"] = ["refused here"]
    with pytest.raises(errors.InvalidArgument, match="refused here"):
        here("update", "app/a")


def test_a_key_that_cannot_be_compared_is_reported_and_kept() -> None:
    api = Api()
    trio.run(partial(api, "keys/k", exportable=True))
    there = Mock(object=lambda path: trio.run(api.read, path.removeprefix("transit/")))
    here = Mock(find=lambda _: {"exportable": False})
    result = Importer(there, here, overwrites=False, dry_run=False).key(MountPaths("transit", "transit"), "k")
    assert result == ImportResult(DIFFERS, "the local key is not exportable")
    here.assert_called_once_with("read", "sys/mounts")


def test_the_numbers_of_the_source_keep_their_digits(monkeypatch):
    text = "[0.12345678901234567890123, 9007199254740993.0, 123456789012345678901234567890]"
    answer = Mock(status=200, body=b'{"data": %b}' % text.encode())
    monkeypatch.setattr(HttpClient, "request", Mock(return_value=answer))
    found = SourceVault("http://127.0.0.1", "token", None).read("old/app")
    assert exact_json.dumps(found) == text
    assert not exact_json.is_same(found[0], float(found[0]))
