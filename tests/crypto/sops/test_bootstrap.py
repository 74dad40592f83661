"""The file that a node reads when it starts: all of it, verified, or nothing."""

import re

import pytest

from aspenfs import errors
from aspenfs.crypto.sops.bootstrap import bootstrap
from tests.support.secrets.sops_sealing import IDENTITIES, RECIPIENTS, sealed

PLAIN = """defaults: &defaults {retries: 3}
unseal: [one, two]
tls:
  <<: *defaults
  key: |
    -----BEGIN-----
policies_unencrypted: {app: read}
"""


def test_the_values_of_a_file() -> None:
    data = bootstrap(sealed(PLAIN).decode(), IDENTITIES[:1])
    assert data == {
        "defaults": {"retries": 3},
        "unseal": ["one", "two"],
        "tls": {"retries": 3, "key": "-----BEGIN-----\n"},
        "policies_unencrypted": {"app": "read"},
    }


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ((r" +mac: .*\n", ""), r"^sops\.mac is missing"),
        ((r"app: read", "app: root"), r"^sops\.mac does not match"),
        ((r"(?s)\nsops:.*", "\n"), "^the file is not encrypted"),
        ((r"unseal: \[.*", "unseal: [one]"), r"^unseal\.0: the value should be encrypted"),
        (
            (r"-----BEGIN AGE", "-----BEGIN PGP"),
            f"^sops: the data key for {RECIPIENTS[0]}: invalid age armor",
        ),
    ],
)
def test_a_file_that_was_changed_gives_nothing(change: tuple[str, str], cause: str) -> None:
    encrypted = sealed(PLAIN).decode()
    changed = re.sub(*change, encrypted)
    assert changed != encrypted
    with pytest.raises(errors.InvalidArgument, match=cause):
        bootstrap(changed, IDENTITIES[:1])


def test_the_error_for_a_stranger_names_the_recipients() -> None:
    with pytest.raises(errors.AccessDenied, match=RECIPIENTS[0]):
        bootstrap(sealed(PLAIN).decode(), IDENTITIES[1:])


def test_a_mac_that_leaves_out_values_in_clear_has_to_be_allowed() -> None:
    encrypted = sealed("a: x\nb_unencrypted: 1\n", mac_only_encrypted=True).decode()
    with pytest.raises(errors.InvalidArgument, match=r"^sops\.mac_only_encrypted"):
        bootstrap(encrypted, IDENTITIES)
    assert bootstrap(encrypted, IDENTITIES, allow_mac_only_encrypted=True)["a"] == "x"


def test_a_mac_that_covers_everything_can_not_be_declared_to_leave_something_out() -> None:
    encrypted = (
        sealed("a: x\nb_unencrypted: 1\n")
        .decode()
        .replace("    version:", "    mac_only_encrypted: true\n    version:")
    )
    with pytest.raises(errors.InvalidArgument, match=r"^sops\.mac does not match"):
        bootstrap(encrypted, IDENTITIES, allow_mac_only_encrypted=True)
