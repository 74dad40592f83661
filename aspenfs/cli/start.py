"""The entry point of `aspen`. It runs before the imports, which take most of a short command's time."""

import gc
import os
import stat
import sys

_PIPE_BUF = 4096  # a pipe takes so many bytes whole or not at all


def main() -> None:
    gc.set_threshold(50_000)  # a command's modules are fewer objects than that, and no garbage
    try:
        match sys.argv[1:]:
            case ["kv", "get", key] if (
                key.isprintable() and key[:1] != "-" and _piped_value(os.fsencode(key))
            ):
                return
        from aspenfs.cli import aspen

        aspen.main()
    finally:
        gc.freeze()  # or the interpreter's exit scans all objects several times


def _piped_value(key: bytes) -> bool:
    """Serves `$(aspen kv get KEY)` without click, in half the time. Returns False, and has printed nothing,
    unless a short value came promptly and went into a pipe.
    """
    from aspenfs.client.connection import ControlClient
    from aspenfs.errors import AspenError
    from aspenfs.host.state_directory.paths import choose_socket

    try:
        if not stat.S_ISFIFO(os.fstat(1).st_mode):
            return False
        with ControlClient(str(choose_socket(os.environ, os.geteuid(), None)), timeout_s=0.5) as client:
            record = client.get(key)
        if record is None or record.value is None or len(record.value) > _PIPE_BUF:
            return False
        os.write(1, record.value)
    except AspenError, OSError:
        return False
    except KeyboardInterrupt:
        sys.exit(130)
    return True
