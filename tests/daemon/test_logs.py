"""daemon.log: bounded while the daemon runs, and no obstacle when it cannot be written."""

import io
import logging
import os
from contextlib import closing
from pathlib import Path

import pytest

from aspenfs.daemon.logs import PERIOD_S, RECORDS_MAX, LogFile, RateLimitFilter, open_log


def emit(handler, *texts):
    for text in texts:
        handler.handle(logging.makeLogRecord({"msg": text}))


def test_a_long_log_is_put_aside_and_stderr_follows_to_the_new_one(tmp_path):
    stream = open_log(tmp_path / "log")
    with closing(LogFile(tmp_path / "log", (stream,), bytes_max=5)) as handler:
        emit(handler, "one", "two", "three", "four")
    os.write(stream, b"traceback\n")
    os.close(stream)
    found = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert found == {"log.1": "three\n", "log": "four\ntraceback\n"}


@pytest.mark.parametrize("is_created", [True, False], ids=["create", "nocreate"])
def test_the_log_and_stderr_follow_a_rotation_by_logrotate(tmp_path, is_created):
    stream = open_log(path := tmp_path / "log")
    with closing(LogFile(path, (stream,), bytes_max=5)) as handler:
        emit(handler, "before")
        path.rename(tmp_path / "log.1")
        if is_created:
            path.touch()
        emit(handler, "one")
        path.unlink()
        emit(handler, "two")
    os.write(stream, b"traceback\n")
    os.close(stream)
    found = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert found == {"log.1": "before\n", "log": "two\ntraceback\n"}


def test_in_the_foreground_stderr_gets_what_a_full_disk_refuses(capsys):
    with closing(LogFile(Path("/dev/full"), ())) as handler:
        emit(handler, "the disk is full")
    assert capsys.readouterr().err == "the disk is full\n"


class Log:
    def __init__(self) -> None:
        self.now = 0.0
        self.text = io.StringIO()
        handler = logging.StreamHandler(self.text)
        handler.addFilter(RateLimitFilter(lambda: self.now))
        self.logger = logging.Logger("test")
        self.logger.addHandler(handler)

    def lines(self) -> list[str]:
        lines = self.text.getvalue().splitlines()
        self.text.seek(0)
        self.text.truncate()
        return lines


def test_a_flood_is_cut_and_counted_and_other_messages_pass() -> None:
    log = Log()
    for number in range(1000):
        log.logger.error("read: %d", number)
    log.logger.error("something else")
    assert log.lines() == [f"read: {number}" for number in range(RECORDS_MAX)] + ["something else"]
    log.now += PERIOD_S
    log.logger.error("read: %d", 1000)
    log.logger.error("read: %d", 1001)
    left_out = 1000 - RECORDS_MAX
    assert log.lines() == [f"read: 1000 ({left_out} similar messages were suppressed)", "read: 1001"]


def test_messages_without_end_take_bounded_memory() -> None:
    log = Log()
    for number in range(5000):
        log.logger.error(f"unlike {number}")
    assert len(log.lines()) == 5000
    (flood,) = log.logger.handlers[0].filters
    assert len(flood._kinds) <= 1000  # type: ignore[union-attr]
