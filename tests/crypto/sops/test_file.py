"""The rules of a SOPS file: what is verified before anybody gets a value, and what survives a change."""

import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.crypto.sops import creation_rules, file
from tests.support.secrets.sops_sealing import CLOCK, ENTROPY, IDENTITIES, RECIPIENTS, grouped, opened, sealed
from tests.support.sizes import sized

PLAIN = """# The database
db:
  user: app   # not secret
  password: 'hunter2'

  hosts_unencrypted: [a, b]
pin: 4711
cert: |
  -----BEGIN-----
  abc

  -----END-----
"""


def test_what_people_wrote_around_the_values_survives() -> None:
    encrypted = sealed(PLAIN).decode()
    assert opened(encrypted.encode()).plain.decode() == PLAIN
    assert "hosts_unencrypted: [a, b]\npin: ENC[" in encrypted
    # Random base64 holds a short word now and then, but never with a space or a dash.
    assert not re.search("hunter2|: app|: 4711|BEGIN-----| secret|database", encrypted)


def test_a_change_touches_only_the_lines_that_changed() -> None:
    before = sealed(PLAIN)
    after = opened(before).changed(PLAIN.replace("hunter2", "hunter3").encode(), ENTROPY, CLOCK)
    assert opened(after).plain.decode() == PLAIN.replace("hunter2", "hunter3")
    old, new = (text.decode().partition("\nsops:")[0].splitlines() for text in (before, after))
    changed = [line.split(":")[0].strip() for line in new if line not in old]
    assert [name for name in changed if not name.startswith("#")] == ["password"]


def test_a_missing_mac_is_refused() -> None:
    encrypted = sealed("a: 1").decode()
    for without in (re.sub(r" +mac: .*\n", "", encrypted), re.sub(r"mac: .*", 'mac: ""', encrypted)):
        assert without != encrypted
        with pytest.raises(errors.InvalidArgument, match=r"^sops\.mac is missing"):
            opened(without.encode())


def test_a_changed_value_in_clear_is_noticed() -> None:
    encrypted = sealed("level_unencrypted: 1\nname: x").replace(b"unencrypted: 1", b"unencrypted: 2")
    with pytest.raises(errors.InvalidArgument, match=r"^sops\.mac does not match"):
        opened(encrypted)


def test_a_value_that_was_removed_or_added_is_noticed() -> None:
    encrypted = sealed("a: 1\nb: x\n").decode()
    for changed in (re.sub(r"^b: .*\n", "", encrypted, flags=re.M), "c_unencrypted: 1\n" + encrypted):
        with pytest.raises(errors.InvalidArgument, match=r"^sops\.mac does not match"):
            opened(changed.encode())


def test_a_value_does_not_open_at_another_place() -> None:
    encrypted = sealed("user: x\nadmin: y\n").decode()
    swapped = encrypted.replace("user:", "_:").replace("admin:", "user:").replace("_:", "admin:")
    with pytest.raises(errors.InvalidArgument, match=r"^admin: the value cannot be decrypted"):
        opened(swapped.encode())


def test_a_mac_from_another_time_or_file_does_not_fit() -> None:
    encrypted = sealed("a: 1").decode()
    with pytest.raises(errors.InvalidArgument, match=r"^sops\.mac: the value cannot be decrypted"):
        opened(re.sub(r"lastmodified: .*", 'lastmodified: "2001-01-01T00:00:00Z"', encrypted).encode())


def test_a_value_in_clear_where_an_encrypted_one_belongs_is_refused() -> None:
    with pytest.raises(
        errors.InvalidArgument, match=r"^b: the value should be encrypted, but is not"
    ) as caught:
        opened(b"b: hunter2\n" + sealed("a: 1"))
    assert "hunter2" not in str(caught.value)


CANARIES = {
    "yaml": "a: canary\nb_unencrypted: 5\n",
    "json": '{"a": "canary", "b_unencrypted": 5}',
    "dotenv": "a=canary\nb_unencrypted=5\n",
    "ini": "[s]\na=canary\nb_unencrypted=5\n",
}


@settings(max_examples=sized(40, long=150))
@given(st.data(), st.sampled_from(["yaml", "json", "dotenv", "ini"]))
def test_no_changed_byte_gives_another_value(draw: st.DataObject, format: str) -> None:
    encrypted = sealed(CANARIES[format], format)
    at = draw.draw(st.integers(0, len(encrypted) - 1))
    changed = (
        encrypted[:at] + draw.draw(st.sampled_from([b"", b"0", b"A", b"\n", b"]"])) + encrypted[at + 1 :]
    )
    try:
        values = opened(changed, format).data
    except errors.AspenError as error:
        values = {"a": "canary"} if "canary" not in str(error) else {}
    values = values.get("s", values)
    assert values.pop("a") == "canary"
    assert set(map(str, values.values())) <= {"5"}


def test_errors_name_the_recipients_of_a_file() -> None:
    with pytest.raises(
        errors.AccessDenied, match=f"none of the 1 identities can decrypt it; .*{RECIPIENTS[0]}"
    ):
        file.open_file(sealed("a: 1"), "yaml", IDENTITIES[1:2])
    with pytest.raises(errors.AccessDenied, match=f"no identity was found; .*{RECIPIENTS[0]}"):
        file.open_file(sealed("a: 1"), "yaml", [])


def test_key_groups_need_as_many_as_the_threshold_says() -> None:
    encrypted = grouped("a: secret")
    for chosen in (IDENTITIES, IDENTITIES[:2], IDENTITIES[1:], IDENTITIES[::2]):
        assert file.open_file(encrypted, "yaml", chosen).data == {"a": "secret"}
    for identity in IDENTITIES:
        with pytest.raises(
            errors.AccessDenied, match="1 of 3 key groups could be decrypted, and 2 are needed"
        ):
            file.open_file(encrypted, "yaml", [identity])


def test_a_threshold_that_was_lowered_opens_nothing() -> None:
    encrypted = grouped("a: secret").replace(b"shamir_threshold: 2", b"shamir_threshold: 1")
    with pytest.raises(errors.InvalidArgument, match="shamir_threshold"):
        file.open_file(encrypted, "yaml", IDENTITIES[:1])


def test_rotation_changes_the_data_key_and_who_can_open() -> None:
    before = opened(sealed(PLAIN))
    metadata = creation_rules.metadata([creation_rules.age_group(RECIPIENTS[1])], before.metadata.selection)
    after = before.rotated(metadata, ENTROPY, CLOCK)
    new = file.open_file(after, "yaml", IDENTITIES[1:2])
    assert (new.plain.decode(), new.key != before.key) == (PLAIN, True)
    with pytest.raises(errors.AccessDenied):
        opened(after)


def test_no_nonce_is_used_twice() -> None:
    ivs = re.findall(rb"iv:([^,]+)", sealed("a: x\nb: x\nc: [x, x]\n") + sealed("a: x"))
    assert len(set(ivs)) == len(ivs) == 7


def test_what_is_opened_shows_no_value() -> None:
    assert "hunter2" not in repr(opened(sealed(PLAIN)))


def test_an_empty_text_opens_although_it_is_not_sealed() -> None:
    assert opened(sealed('a: ""\n')).plain == b'a: ""\n'
