"""A checkout that runs without being installed."""

import sys
from importlib import metadata
from pathlib import Path
from unittest.mock import Mock

import pytest

from aspenfs.host.installation import installed


def test_it_has_no_release_and_its_programs_lie_beside_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata, "distribution", Mock(side_effect=metadata.PackageNotFoundError))
    assert installed.release.__wrapped__() == ""  # past the cache, which other tests share
    assert installed.program("aspen") == Path(sys.executable).with_name("aspen")
