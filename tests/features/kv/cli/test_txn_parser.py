"""Clauses of `aspen kv txn` on prefixes, and the checks of its JSON form."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from aspenfs.features.kv.cli.txn_parser import parse
from tests.support.control.calling import REFUSED, USAGE, Aspen
from tests.support.control.controlled import Daemon, short_directory


@pytest.fixture
def aspen() -> Iterator[Aspen]:
    with short_directory() as directory, Daemon(directory / "ctl.sock"):
        yield Aspen(directory)


def test_a_prefix_is_compared_listed_and_deleted(aspen: Aspen) -> None:
    aspen("kv put log a")
    text = "if empty app/\nthen put app/one 1\nthen append log b\nelse ls app/\n"
    aspen("kv txn", stdin=text)
    assert "app/one" in aspen("kv txn", 3, text)
    aspen("kv txn", stdin="then delete-prefix app/\n")
    assert "no key begins with it" in aspen("kv delete --prefix app/", REFUSED)
    assert aspen("kv get log") == "ab"
    compare = {"target": "version", "key": "log", "operand": 2}
    aspen("kv txn", stdin=json.dumps({"compare": [compare], "then": [{"op": "delete", "key": "log"}]}))
    assert aspen("kv ls") == ""


@pytest.mark.parametrize(
    ("clause", "text"),
    [("get a", "must be an object"), ({"op": "get", "key": "61", "key_encoding": "hex"}, '"base64" or')],
)
def test_a_wrong_clause_is_named(aspen: Aspen, clause: Any, text: str) -> None:
    assert text in aspen("kv txn", USAGE, json.dumps({"then": [clause]}))


LINES = ["# it's a move", "if mod a = 12", "then put b 'x\ry'", 'then put c "it\'s"', "else get a"]


@pytest.mark.parametrize(
    "saved",
    [
        "\r".join(LINES) + "\n",
        "\r".join(LINES),
        "\r\r\n".join(LINES),
        "\r\n".join(LINES) + "\x1a",
        "".join(f"\ufeff{line}\r\n" for line in LINES),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_lines_mean_the_same_however_they_were_saved(saved: str, encoding: str) -> None:
    assert parse(saved.encode(encoding)) == (
        [{"target": "mod", "key": b"a", "operator": "=", "operand": 12}],
        [{"op": "put", "key": b"b", "value": b"x\ry"}, {"op": "put", "key": b"c", "value": b"it's"}],
        [{"op": "get", "key": b"a"}],
    )


def test_a_number_in_json_may_be_text_or_a_float_that_is_exact() -> None:
    def lease(number: str) -> Any:
        text = b'{"then": [{"op": "put", "key": "a", "value": "", "lease": %s}]}' % number.encode()
        return parse(text)[1][0]

    assert [lease(number)["lease"] for number in ("12", "12.0", '"12"')] == [12, 12, 12]
    for wrong in "12.5", "1e17", "true", '"N/A"':
        with pytest.raises(ValueError, match=r"then 1: .*whole number"):
            lease(wrong)


def test_a_key_with_the_leftovers_of_a_file_is_pointed_out(aspen: Aspen) -> None:
    assert "carriage return" in aspen("kv put 'a\r' 1", USAGE)
    assert "byte-order mark" in aspen("kv cas \ufeffa --absent 1", USAGE)
    aspen("kv put --key-base64 YQ0= 1")
    assert "carriage return" in aspen("kv get 'a\r'")
    assert aspen("kv get --key-base64 'YQ0=\r'") == "1"
