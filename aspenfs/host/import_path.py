"""Keeps the libraries of a user's application from replacing those of aspenfs' own programs.

`aspen run` has the PYTHONPATH of the program that it starts, and must pass that on unchanged. The Debian
package ignores the variable. Any other installation may need it, and so searches its folders last.

`python -m aspenfs.host.import_path MODULE ARGUMENT...` runs a module with that order.
"""

import os
import sys


def put_own_libraries_first() -> None:
    """Moves the folders of PYTHONPATH to the end of `sys.path`, except the one that holds this aspenfs."""
    variable = os.environ.get("PYTHONPATH")
    if not variable or sys.flags.ignore_environment:
        return
    own_folder = os.path.abspath(f"{__file__}/../../..")
    foreign_folders = {os.path.abspath(folder) for folder in variable.split(os.pathsep)} - {own_folder}
    sys.path.sort(key=lambda folder: folder in foreign_folders)


if __name__ == "__main__":
    put_own_libraries_first()
    import runpy

    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
