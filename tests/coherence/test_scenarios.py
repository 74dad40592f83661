"""The scripts in scenarios/. `tools/stress model --scenarios WORD...` prints the transcript of one."""

from tests.support.model.command import model


def test_programs_see_what_each_scenario_expects() -> None:
    model("--scenarios")
