"""Each form of a key's description has every field of `KeyRecord`, and keeps its released shape."""

import json

import pytest

from aspenfs.control.key_record import (
    KeyRecord,
    describe_key,
    login_record,
    record_from_login,
    record_from_wire,
    record_json,
    wire_record,
)
from aspenfs.state_machine.types import Record

ROW = Record(
    b"\xff\0", create_revision=3, mod_revision=5, version=7, lease=11, ordinal=0, attributes={"mtime": 13}
)
RECORD = describe_key(b"app/port", ROW, with_value=True)
RELEASED_WIRE = [b"app/port", b"\xff\0", 2, 3, 5, 7, 11, {"mtime": 13}]
RELEASED_LOGIN = {
    "key": "YXBwL3BvcnQ=",
    "value": "/wA=",
    "size": 2,
    "create_revision": 3,
    "mod_revision": 5,
    "version": 7,
    "lease": 11,
    "mtime_ns": 13,
}
# Another value for each field. A new field needs a line here.
OTHER_VALUES = {
    "key": b"app/host",
    "value": b"db1",
    "size": 17,
    "create_revision": 19,
    "mod_revision": 23,
    "version": 29,
    "lease": 31,
    "attributes": {"mtime": 37},
}


def with_other(field):
    return RECORD._replace(**{field: OTHER_VALUES[field]})


def test_the_socket_sends_every_field():
    assert len(wire_record(b"app/port", ROW)) == len(KeyRecord._fields)


@pytest.mark.parametrize("field", KeyRecord._fields)
def test_each_field_reaches_a_login(field):
    sent = json.dumps(login_record(with_other(field)))
    assert record_from_login(json.loads(sent)) == with_other(field)


@pytest.mark.parametrize("field", KeyRecord._fields)
def test_each_field_shows_in_json(field):
    assert record_json(with_other(field)) != record_json(RECORD)


def test_an_older_client_finds_the_released_fields():
    assert wire_record(b"app/port", ROW)[: len(RELEASED_WIRE)] == RELEASED_WIRE
    assert login_record(RECORD).items() >= RELEASED_LOGIN.items()


def test_the_records_of_an_older_daemon_are_read():
    for record in record_from_wire(RELEASED_WIRE), record_from_login(RELEASED_LOGIN):
        assert list(record[: len(RELEASED_WIRE)]) == RELEASED_WIRE


def test_the_further_fields_of_a_newer_daemon_are_ignored():
    assert record_from_wire([*RECORD, "later"]) == RECORD
    assert record_from_login(login_record(RECORD) | {"later": 1}) == RECORD


def test_logins_and_pages_get_no_owner_mode_or_extended_attribute():
    attributes = {"mtime": 13, "uid": 1000, "mode": 0o600, "xattr.user.note": b"private"}
    assert describe_key(b"app/port", ROW._replace(attributes=attributes), with_value=True) == RECORD


def test_a_record_without_its_value_keeps_the_size():
    assert describe_key(b"app/port", ROW, with_value=False) == RECORD._replace(value=None)
