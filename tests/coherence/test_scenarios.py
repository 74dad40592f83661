"""The scripts in scenarios/. `tools/stress model --scenarios WORD...` prints the transcript of one."""

from pathlib import Path

import pytest

from tests.support.model.command import model

FOLDERS = sorted(folder.name for folder in Path(__file__).with_name("scenarios").iterdir())


@pytest.mark.parametrize("folder", FOLDERS)
def test_programs_see_what_each_scenario_expects(folder: str) -> None:
    model("--scenarios", f"{folder}/")
