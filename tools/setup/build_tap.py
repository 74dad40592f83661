"""Compiles aspenfs/fuse/tap.c next to its source, for wheels and editable installs: a hook of hatchling."""

import os
import shlex
import subprocess
import sysconfig
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCE: Final = "aspenfs/fuse/tap.c"
LIBRARY: Final = "aspenfs/fuse/libtap.so"
LIBFUSE: Final = "fuse3 >= 3.13"  # the first with fuse_session_custom_io


class TapBuildHook(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        found = subprocess.run(
            ["pkg-config", "--cflags", "--libs", LIBFUSE], capture_output=True, text=True, check=False
        )
        if found.returncode:
            raise RuntimeError(
                f"aspenfs needs the headers of libfuse ({LIBFUSE}): {found.stderr.strip()}\n"
                "next step: on Debian 12 or newer, apt-get install gcc pkg-config libfuse3-dev; "
                "on a system with an older libfuse, tools/up --conda"
            )
        compiler = shlex.split(os.environ.get("CC", "cc"))
        flags = ["-std=gnu11", "-O2", "-Wall", "-Wextra", "-fPIC", "-shared"]
        subprocess.run(
            [*compiler, *flags, "-o", LIBRARY, SOURCE, *shlex.split(found.stdout)], cwd=self.root, check=True
        )
        build_data["artifacts"].append(LIBRARY)
        build_data["pure_python"] = False
        platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
        build_data["tag"] = f"py3-none-{platform}"
