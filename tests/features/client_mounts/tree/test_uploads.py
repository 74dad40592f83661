"""An upload fills its line, and delays other calls little."""

import pytest
import trio
import trio.testing

from aspenfs.features.client_mounts.tree.uploads import UploadWindow


@pytest.mark.parametrize(("bytes_per_s", "round_trip_s"), [(125e3, 0.02), (1e7, 0.3), (1e8, 0.001)])
def test_an_upload_uses_the_line_and_keeps_its_queue_short(bytes_per_s: float, round_trip_s: float) -> None:
    async def main() -> None:
        window, free_at, sent = UploadWindow(trio.current_time), 0.0, 0
        window.connected(round_trip_s)

        async def answer(order: int, at: float, over: trio.Event) -> None:
            await trio.sleep_until(at)
            window.ended(order)
            over.set()

        async with trio.open_nursery() as nursery:
            for order in range(200):
                await window.wait_for_room()
                size, over = window.piece_bytes, trio.Event()
                window.started(order, size, over)
                free_at, sent = max(free_at, trio.current_time()) + size / bytes_per_s, sent + size
                assert free_at - trio.current_time() < (1 if order else 2.5)
                nursery.start_soon(answer, order, free_at + round_trip_s, over)
        assert sent / free_at > 0.9 * bytes_per_s

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
