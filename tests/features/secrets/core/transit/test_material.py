"""A key never returns a result for an operation that its type lacks."""

import pytest

from aspenfs.features.secrets.core.transit.material import RawMaterial, SigningOptions
from tests.support.state_machine.subject import FakeEntropy


def test_a_key_for_hmacs_neither_encrypts_nor_signs() -> None:
    key = RawMaterial(bytes(32))
    with pytest.raises(NotImplementedError):
        key.encrypt(b"", b"", FakeEntropy())
    with pytest.raises(NotImplementedError):
        key.decrypt(b"", b"")
    with pytest.raises(NotImplementedError):
        key.sign(b"", SigningOptions())
    with pytest.raises(NotImplementedError):
        key.verify(b"", b"", SigningOptions())
