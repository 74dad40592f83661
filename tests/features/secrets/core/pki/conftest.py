from pathlib import Path

import pytest

from tests.features.secrets.core.pki.place import Openssl


@pytest.fixture
def openssl(tmp_path: Path) -> Openssl:
    return Openssl(tmp_path)
