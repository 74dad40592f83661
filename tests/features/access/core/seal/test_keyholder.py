"""The process's rules: which shares open what, and what a keyring gives afterwards."""

from itertools import combinations

import pytest

from aspenfs import errors
from aspenfs.features.access.core.seal.keyholder import GeneratedKeys, KeyHolder
from aspenfs.host.system import SystemEntropy

SALT = b"s" * 24


def founded(shares: int = 5, threshold: int = 3) -> tuple[KeyHolder, GeneratedKeys]:
    holder = KeyHolder(SystemEntropy())
    return holder, holder.found(shares, threshold)


def offer(holder: KeyHolder, made: GeneratedKeys, shares: list[bytes], threshold: int = 3) -> list[int]:
    return [holder.offer_share(share, threshold, made.root, made.keyring) for share in shares]


def test_any_three_of_five_shares_give_the_same_keys() -> None:
    first, made = founded()
    for chosen in combinations(made.shares, 3):
        other = KeyHolder(SystemEntropy())
        assert offer(other, made, list(chosen)) == [1, 2, 0]
        assert other.derive([(1, SALT)]) == first.derive([(1, SALT)])
        assert other.progress == 0


def test_a_share_that_comes_twice_counts_once() -> None:
    _, made = founded()
    holder = KeyHolder(SystemEntropy())
    first, second, third = made.shares[:3]
    assert offer(holder, made, [first, first, second, first, third]) == [1, 1, 2, 2, 0]


@pytest.mark.parametrize(
    "wrong", [b"", b"x", b"x" * 33, bytes(33), b"x" * 34, b"x" * 100_000], ids=lambda wrong: str(len(wrong))
)
def test_one_wrong_share_opens_nothing_and_is_forgotten(wrong: bytes) -> None:
    _, made = founded()
    holder = KeyHolder(SystemEntropy())
    with pytest.raises(errors.AccessDenied, match="these 3 key shares do not unseal"):
        offer(holder, made, [wrong, *made.shares[:2]])
    assert (holder.term, holder.progress) == (0, 0)
    with pytest.raises(errors.Sealed):
        holder.derive([(1, SALT)])
    assert offer(holder, made, list(made.shares[:3]))[-1] == 0


def test_one_share_alone_is_the_whole_key() -> None:
    _, made = founded(1, 1)
    holder = KeyHolder(SystemEntropy())
    assert offer(holder, made, list(made.shares), 1) == [0]
    assert holder.term == 1


def test_former_shares_do_not_open_what_was_shared_anew() -> None:
    holder, made = founded()
    again = holder.share_anew(2, 2)
    other = KeyHolder(SystemEntropy())
    with pytest.raises(errors.AccessDenied):
        offer(other, again, list(made.shares[:2]), 2)
    assert offer(other, again, list(again.shares), 2) == [1, 0]
    assert other.derive([(1, SALT)]) == holder.derive([(1, SALT)])


def test_sealing_forgets_every_key() -> None:
    holder, made = founded()
    offer(KeyHolder(SystemEntropy()), made, [made.shares[0]])
    holder.seal()
    assert holder.term == 0
    calls = (
        holder.rotated,
        holder.terms,
        lambda: holder.derive([(1, SALT)]),
        lambda: holder.share_anew(1, 1),
        lambda: holder.load(made.keyring),
        lambda: holder.wrap_root("age1"),
    )
    for call in calls:
        with pytest.raises(errors.Sealed):
            call()


def test_a_new_term_counts_once_its_keyring_is_loaded_and_an_old_one_can_go() -> None:
    holder, _ = founded()
    old = holder.derive([(1, SALT)])
    sealed = holder.rotated()
    assert holder.term == 1
    assert holder.load(sealed) == 2
    assert holder.derive([(1, SALT)]) == old != holder.derive([(2, SALT)])
    holder.load(holder.without(1))
    assert list(holder.terms()) == [2]
    with pytest.raises(errors.Corrupt, match="term 1"):
        holder.derive([(1, SALT)])


def test_a_keyring_of_other_secrets_is_refused_and_changes_nothing() -> None:
    holder, _ = founded()
    _, other = founded()
    before = holder.derive([(1, SALT)])
    for foreign in (other.keyring, b"", bytes(100)):
        with pytest.raises(errors.AccessDenied):
            holder.load(foreign)
    assert holder.derive([(1, SALT)]) == before


def test_a_keyring_is_never_sealed_with_a_nonce_twice() -> None:
    holder, made = founded()
    nonces = {made.keyring[:12], *(holder.rotated()[:12] for _ in range(20))}
    assert len(nonces) == 21


def test_each_row_has_a_key_of_its_own() -> None:
    holder, _ = founded()
    holder.load(holder.rotated())
    keys = holder.derive([(term, bytes([salt]) * 24) for term in (1, 2) for salt in range(50)])
    assert len(set(keys)) == 100
    assert {len(key) for key in keys} == {32}


@pytest.mark.parametrize(
    ("shares", "threshold", "field"),
    [(0, 0, "secret_shares"), (256, 3, "secret_shares"), (-1, 1, "secret_shares"), (5, 6, "secret_threshold"),
     (5, 0, "secret_threshold"), (5, 1, "secret_threshold")],
)  # fmt: skip
def test_numbers_that_make_no_sense_are_refused_by_name(shares: int, threshold: int, field: str) -> None:
    holder = KeyHolder(SystemEntropy())
    with pytest.raises(errors.InvalidArgument, match=field):
        holder.found(shares, threshold)
    assert holder.term == 0


def test_shares_of_other_secrets_prove_nothing_even_with_their_own_root() -> None:
    (holder, own), (_, other) = founded(1, 1), founded(1, 1)
    with pytest.raises(errors.AccessDenied, match="do not belong to these secrets"):
        holder.prove("root", other.shares[0], 1, other.root)
    assert holder.prove("root", own.shares[0], 1, own.root) == 0
