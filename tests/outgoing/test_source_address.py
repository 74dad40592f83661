"""The addresses that imports are given."""

import pytest

from aspenfs.console.output import Failure
from aspenfs.features.secrets.cli.vault_import.source import SourceVault


@pytest.mark.parametrize("address", ["https://localhost:82OO", "https://[::1", "https://", "localhost"])
def test_a_mistyped_address_is_refused_with_an_example(address):
    with pytest.raises(Failure, match="must have the form"):
        SourceVault(address, "", None)
