"""daemon.log: bounded while the daemon runs, and no obstacle when it cannot be written."""

import logging
import os
from contextlib import closing
from pathlib import Path

from aspenfs.daemon.logs import LogFile, open_log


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


def test_in_the_foreground_stderr_gets_what_a_full_disk_refuses(capsys):
    with closing(LogFile(Path("/dev/full"), ())) as handler:
        emit(handler, "the disk is full")
    assert capsys.readouterr().err == "the disk is full\n"
