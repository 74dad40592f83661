"""Runs everyday commands of the newest git in forge/ and on a disk, and compares exit codes, output and refs.

They run with SHA-1 and with SHA-256. Prints each difference that docs/reference/git.md does not list, and
exits with 1 if there is one.
"""

import argparse
import os
import subprocess
from contextlib import closing
from pathlib import Path

from aspenfs.features.forge.core.formats import FORMATS
from tests.support.forge.everyday import COMMANDS, DIFFERENT, differences
from tests.support.mount.mounting import Mount
from tools.harness.conda import installed

QUICK = "--git /usr/bin/git"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--git", type=Path, help="the path of git; default: conda-forge's, by micromamba")


def run(options: argparse.Namespace) -> int:
    git = (options.git or installed("git")).absolute()
    if git.name != "git" or not git.is_file():
        options.parser.error(f"{git} is not a program with the name git")
    subprocess.run([git, "--version"], check=True)
    programs, count = f"{git.parent}:{os.environ['PATH']}", 0
    with closing(Mount()) as mount:
        mount.start()
        for name in FORMATS:
            folder = mount.mountpoint / "forge" / name
            for found in differences(
                folder, mount.base / name, programs, step=mount.extend, object_format=name
            ):
                print(f"{name}: {found}")
                count += 1
        mount.assert_healthy()
    print(f"{len(COMMANDS)} commands and {len(DIFFERENT)} listed differences: {count} unexpected")
    return int(count > 0)
