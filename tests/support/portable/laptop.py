"""A person's home with nothing but Python and the system's programs, into which the portable `aspen` goes."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import DEADLINE_S

SIMULATION = str(Path(__file__).parent)  # has as_on_macos.py


class Laptop:
    def __init__(self, home):
        self.home = home
        self.launcher = home / ".local/bin/aspen"
        self.builds = home / ".local/share/aspenfs-portable"
        programs = home / "programs"
        programs.mkdir(parents=True)
        (programs / "python3").symlink_to(os.path.realpath(sys.executable))  # outside the environment
        for program in (path for folder in os.get_exec_path() for path in Path(folder).glob("*")):
            is_left_out = program.name in ("aspen", "git-remote-aspen")  # of a full installation
            if not is_left_out and not (programs / program.name).is_symlink():
                (programs / program.name).symlink_to(program)
        self.environment = {"HOME": str(home), "PATH": f"{self.launcher.parent}:{programs}"}

    def run(self, script, stdin=""):
        """Runs a script in a session of its own, so that no prompt finds the tests' terminal."""
        return subprocess.run(
            ["/bin/sh", "-ec", script],
            input=stdin,
            env=self.environment,
            cwd=self.home,
            capture_output=True,
            text=True,
            timeout=4 * DEADLINE_S,
            start_new_session=True,
            check=False,
        )

    def says(self, script, stdin=""):
        done = self.run(script, stdin)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def refuses(self, script, stdin=""):
        done = self.run(script, stdin)
        assert done.returncode, f"{script}\n{done.stdout}{done.stderr}"
        assert "Traceback" not in done.stderr, done.stderr
        return done.stderr

    def installed_builds(self):
        return {path for path in self.builds.iterdir() if path.is_dir()}

    def simulate_macos(self):
        """Makes the installed launcher begin with `as_on_macos.py`."""
        simulating = f"import sys\nsys.path.append({SIMULATION!r})\nimport as_on_macos\n"
        self.launcher.write_text(self.launcher.read_text().replace("import sys\n", simulating))
