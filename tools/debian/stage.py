"""`stage.py ROOT NOTICE` writes the package's links, system files, manual and copyright file below ROOT.

tools/package runs it with the Python environment that it has built, so it describes that environment.
NOTICE is the file in which `bundle_python.py` has described the Python itself.
"""

import gzip
import json
import re
import sys
import textwrap
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from aspenfs.cli.installation.install_system import CONFIGURATION, LINKS, copies, debian_path

CHECKOUT = Path(__file__).parents[2]
CURRENT = "usr/lib/aspenfs/current"  # postinst makes this link
LICENCE_FILE = re.compile(r"licen[cs]e|copying|notice", re.IGNORECASE)
INTRODUCTION = """\
The package bundles the software below in /usr/lib/aspenfs/packaged. Python and the shared libraries that it
loads are conda-forge's builds, without debugging symbols and unused modules, and with Debian's paths for CAs
and time zones. The libraries from PyPI are unmodified. The OpenSSL in cryptography is under Apache-2.0.
/usr/share/common-licenses has the full texts of Apache-2.0, GPL-2 and LGPL-2.
"""


def write(path: Path, content: bytes, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    path.chmod(mode)


def link(path: Path, target: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)


def write_system_files(root: Path) -> None:
    """Writes what `aspen install-system` would, in Debian's places."""
    pages = root / "usr/share/man"
    for place, program in LINKS.items():
        path, target = Path(debian_path(place)), f"{CURRENT}/bin/{program}"
        # Debian wants a relative link within /usr, and an absolute one from elsewhere.
        link(root / path, target.replace("usr/", "../", 1) if path.parts[0] == "usr" else f"/{target}")
        if program == "mount.aspen" != path.name:
            link(pages / f"man8/{path.name}.8.gz", "mount.aspen.8.gz")
    for copy in copies():
        path, content = root / debian_path(copy.path), copy.text.encode()
        if path.is_relative_to(pages):
            path = path.with_name(f"{path.name}.gz")
            content = gzip.compress(content, compresslevel=9, mtime=0)  # Debian's policy wants that level
        write(path, content, copy.mode)
    (root / CONFIGURATION).mkdir(parents=True)


def write_manual(root: Path) -> None:
    """Keeps the paths of the checkout, which links and error messages name."""
    for page in (*CHECKOUT.glob("*.md"), *CHECKOUT.glob("docs/**/*.*")):
        write(root / "usr/share/doc/aspenfs" / page.relative_to(CHECKOUT), page.read_bytes())


def licences(library: metadata.Distribution) -> Iterator[str]:
    """Yields the paragraphs about one library. Exits if it comes without the text of its licence."""
    name, files = f"{library.name} {library.version}", sorted(library.files or ())
    yield f"{'=' * 78}\n{name}\nSource: https://pypi.org/project/{library.name}/{library.version}/#files\n"
    texts = [one for one in files if LICENCE_FILE.match(one.name) and one.suffix not in (".py", ".pyc")]
    if not texts:
        sys.exit(f"{name} has no licence file: it cannot be bundled")
    for text in texts:
        yield f"{text}:\n\n{textwrap.indent(text.read_text().strip(), '  ')}\n"
    linked = {
        f"  {part['name']} {part.get('version', '')}: {licence_names(part)}"
        for bill in files
        if bill.parent.name == "sboms"
        for part in json.loads(bill.read_text()).get("components", ())
    }
    if linked:
        yield "Compiled into it, by its bill of materials:\n\n" + "\n".join(sorted(linked)) + "\n"


def licence_names(part: dict) -> str:
    """Returns the licences of a component of a bill of materials in the format CycloneDX."""
    entries = (entry.get("license", entry) for entry in part.get("licenses", ()))
    return ", ".join(one.get("expression") or one.get("id") or one["name"] for one in entries)


def write_copyright(root: Path, python_notice: str) -> None:
    paragraphs = [f"aspenfs\n\n{(CHECKOUT / 'LICENSE').read_text()}", INTRODUCTION, python_notice]
    for library in sorted(metadata.distributions(), key=lambda one: one.name.lower()):
        if library.name != "aspenfs":
            paragraphs += licences(library)
    write(root / "usr/share/doc/aspenfs/copyright", "\n".join(paragraphs).encode())


if __name__ == "__main__":
    write_system_files(Path(sys.argv[1]))
    write_manual(Path(sys.argv[1]))
    write_copyright(Path(sys.argv[1]), Path(sys.argv[2]).read_text())
