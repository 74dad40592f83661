"""Installs other projects' programs from conda-forge, into the user's cache."""

import os
import shutil
import subprocess
from pathlib import Path


def installed(program: str, version: str = "", package: str = "", cache: Path | None = None) -> Path:
    """The path of a program. A given version is installed once; without one, the newest is each time."""
    return environment_of(program, version, f"bin/{program}", package, cache) / "bin" / program


def environment_of(name: str, version: str, proof: str, package: str = "", cache: Path | None = None) -> Path:
    """The directory in which a package is installed. The path `proof` in it shows that this is done."""
    cache = cache or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    prefix = cache / "aspenfs" / f"{name}-{version or 'newest'}"
    if not version or not (prefix / proof).exists():
        if not shutil.which("micromamba"):
            raise SystemExit(f"micromamba is not on the PATH; install it, or provide {name} yourself")
        package = (package or name) + (f"={version}" if version else "")
        install = ["micromamba", "create", "-qy", "-p", str(prefix), "-c", "conda-forge", package]
        if subprocess.run(install, check=False).returncode:
            raise SystemExit(f"micromamba could not install {package}; provide {name} yourself")
    return prefix
