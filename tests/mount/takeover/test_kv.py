"""kv/ and cluster/ of one mount, with all that programs can hold of them, through a restart and a crash."""

import os
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.mount.calls import error
from tests.support.mount.holders import hold_keys, hold_status
from tests.support.mount.mounting import Mount, alive
from tests.support.waiting import wait_for

SHELL = '[[exec]]\nprogram = "/bin/sh"\nany_arguments = true\nuser = "root"\n'


@pytest.fixture(scope="module")
def node():
    with closing(Mount()) as mount:
        allowed = mount.base / "hooks.toml"
        allowed.touch(0o600)
        allowed.write_text(SHELL)
        yield mount.start(f"hooks={allowed}")


def run_hook(node, name, out):
    """Likewise for the program of a hook, whose first attempt does not end by itself."""
    script = f"cd {out}; ls -l /proc/$$/fd/ > seen; env >> seen; echo $$ >> pids; test -e go || sleep 99"
    node.aspen("hook", "put", name, "--on", "kv.write", "--where", f"subject=kv/{name}.go", "--shell", script)
    (node.mountpoint / f"kv/{name}.go").symlink_to("one event")

    def pids():
        return [*map(int, (out / "pids").read_text().split())] if (out / "pids").exists() else []

    assert wait_for(pids, 30)
    (first,) = pids()
    assert wait_for(lambda: Path(f"/proc/{first}/task/{first}/children").read_text(), 30)
    (out / "go").touch()
    yield
    assert wait_for(lambda: len(pids()) == 2 and not alive(first), 60), pids()
    seen = (out / "seen").read_text()
    assert [
        word for word in ("ASPEN_KEEPER", "memfd", "/dev/fuse", "socket:", "/state/") if word in seen
    ] == []


@pytest.mark.parametrize("takeover", ["restart", "crash"])
def test_what_programs_hold_stays(node, takeover, tmp_path):
    with ExitStack() as stack:

        def opened(path, flags):
            descriptor = os.open(path, flags)
            stack.callback(error, os.close, descriptor)
            return descriptor

        steps = [
            run_hook(node, takeover, tmp_path),
            hold_status(node.mountpoint / "cluster", stack, opened, is_handed_over=takeover == "restart"),
            hold_keys(node, node.mountpoint / "kv" / takeover, stack, opened),
        ]
        for step in steps:
            next(step)
        getattr(node, takeover)()
        for step in steps:
            next(step, None)
    assert "Traceback" not in node.new_log()
