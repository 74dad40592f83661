"""`bundle_python.py TREE NOTICE` copies the conda environment that runs it to TREE, as a Python for hosts.

TREE gets the interpreter, the standard library and the shared libraries that these load. They find each other
by relative paths, so TREE can be moved. NOTICE gets the versions and licences, for the copyright file.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Final

PREFIX: Final = Path(sys.base_prefix)
STANDARD_LIBRARY: Final = Path(sysconfig.get_path("stdlib"))
LEFT_OUT: Final = (
    # What builds, installs or tests Python.
    *("__pycache__", "site-packages", "ensurepip", "config-3.*", "build-details.json"),
    *("*.orig", "_sysconfigdata_*conda*", "_sysconfig_vars_*"),
    *("test", "_test*", "_ctypes_test.*", "_xxtestfuzz.*", "xxlimited*", "xxsubtype.*"),
    # What needs Tk, ncurses or libedit, and the interactive help.
    *("tkinter", "_tkinter.*", "idlelib", "turtle.py", "turtledemo"),
    *("curses", "_curses*", "readline.*", "pydoc_data"),
)
FROM_DEBIAN: Final = {"libgcc_s.so.1"}  # glibc loads it too
_HOST_LIBRARIES: Final = f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}"
# Maps each path that is compiled in to its replacement, the longer ones first. With the first three, OpenSSL
# has the CAs, the configuration and the providers of Debian's own.
HOST_PATHS: Final = {
    f"{PREFIX}/ssl": "/usr/lib/ssl",
    f"{PREFIX}/lib/ossl-modules": f"{_HOST_LIBRARIES}/ossl-modules",
    f"{PREFIX}/lib/engines-3": f"{_HOST_LIBRARIES}/engines-3",
    f"{PREFIX}/share/zoneinfo": "/usr/share/zoneinfo",
    f"{PREFIX}": "/usr/lib/aspenfs/current",
}


def loaded_libraries(binaries: list[Path]) -> set[Path]:
    """Returns the environment's shared libraries that these files load, by the names that they use."""
    listing = subprocess.check_output(["ldd", *binaries], text=True)
    paths = {Path(os.path.normpath(path)) for path in re.findall(r"=> (/.*) \(0x", listing)}
    return {path for path in paths if path.is_relative_to(PREFIX) and path.name not in FROM_DEBIAN}


def with_host_paths(content: bytes) -> bytes:
    for built_path, host_path in HOST_PATHS.items():
        content = content.replace(os.fsencode(built_path), os.fsencode(host_path))
    return content


def relocate_binary(binary: Path) -> None:
    """Replaces the paths in C strings, and moves no other byte. Conda has left zeros after each string."""

    def replace(match: re.Match[bytes]) -> bytes:
        string = with_host_paths(match[0].rstrip(b"\0"))
        assert len(string) < len(match[0]), f"{binary} has no room for {string!r}"
        return string.ljust(len(match[0]), b"\0")

    padded_string = re.escape(bytes(PREFIX)) + rb"[^\0]*\0+"
    binary.write_bytes(re.sub(padded_string, replace, binary.read_bytes()))


def copy_python(tree: Path) -> set[Path]:
    """Returns the interpreter and the shared libraries that it has copied, by their paths in `PREFIX`."""
    modules = tree / STANDARD_LIBRARY.relative_to(PREFIX)
    shutil.copytree(STANDARD_LIBRARY, modules, ignore=shutil.ignore_patterns(*LEFT_OUT), dirs_exist_ok=True)
    for settings in modules.glob("_sysconfigdata_*.py"):
        settings.write_bytes(with_host_paths(settings.read_bytes()))

    interpreter = Path(sys.executable).resolve()
    extensions = list(modules.glob("lib-dynload/*.so"))
    original_extensions = [PREFIX / extension.relative_to(tree) for extension in extensions]
    libraries = loaded_libraries([interpreter, *original_extensions])
    (tree / "bin").mkdir()
    binaries = [shutil.copyfile(interpreter, tree / "bin/python"), *extensions]
    binaries += [shutil.copyfile(library, tree / "lib" / library.name) for library in libraries]
    subprocess.run(["strip", "--strip-unneeded", *binaries], check=True)
    for binary in binaries:
        relocate_binary(binary)

    # Without this line, packages in a user's ~/.local would hide the bundled ones.
    (tree / "pyvenv.cfg").write_text("include-system-site-packages = false\n")
    return {interpreter, *libraries}


def licences(files: set[Path]) -> Iterator[str]:
    """Yields the paragraphs about each conda package that has one of these files."""
    for record in sorted(PREFIX.glob("conda-meta/*.json")):
        package = json.loads(record.read_bytes())
        if files.isdisjoint(PREFIX / name for name in package["files"]):
            continue
        yield (
            f"{'=' * 78}\n{package['name']} {package['version']}\n"
            f"Source: conda-forge's {package['subdir']}/{package['fn']}\n"
            f"SHA-256: {package['sha256']}\nLicence: {package['license']}\n"
        )
        # SQLite is in the public domain, and has no such file.
        for text in sorted(Path(package["extracted_package_dir"]).glob("info/licenses/*")):
            yield f"{text.name}:\n\n{textwrap.indent(text.read_text().strip(), '  ')}\n"


if __name__ == "__main__":
    copied_files = copy_python(Path(sys.argv[1]))
    Path(sys.argv[2]).write_text("\n".join(licences(copied_files)))
