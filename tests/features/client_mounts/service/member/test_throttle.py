"""A client rests for the long steps of its calls, and for nothing else."""

import pytest
import trio

from aspenfs import errors
from aspenfs.features.client_mounts.service.member.throttle import Throttle


def test_only_long_steps_of_a_call_earn_a_rest_even_if_it_fails() -> None:
    now_s = [0.0]
    throttle = Throttle(lambda: now_s[0])

    async def call(*steps_s: float, fails: bool = False) -> str:
        for step_s in steps_s:
            await trio.lowlevel.checkpoint()
            now_s[0] += step_s
        if fails:
            raise errors.NotFound
        return "result"

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, 9.0, 9.0)  # of another client
            assert await throttle.run(call(*[0.004] * 10)) == "result"
        assert throttle.rest_s == 0
        with pytest.raises(errors.NotFound):
            await throttle.run(call(0.001, 0.05, fails=True))
        assert throttle.rest_s == pytest.approx(0.2)
        await throttle.run(call(60.0))
        assert throttle.rest_s == 1

    trio.run(main)
