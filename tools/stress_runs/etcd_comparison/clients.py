"""Runs the same scripts with stock clients against both servers, by gRPC, and compares what they print."""

import difflib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tools.harness.conda import installed
from tools.stress_runs.etcd_comparison.servers import ENVIRONMENT, Server

HERE = Path(__file__).parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "aspenfs" / "etcd-clients"
PYTHON_PACKAGES = ("aetcd==1.0.0", "patroni[etcd3]==4.1.5", "psycopg[binary]>=3.2,<4")
NODE_PACKAGE = "etcd3@1.1.2"
GO_VERSION = "1.26"
GO_MODULE = "go.etcd.io/etcd/client/v3@v3.7.5"
JAVA_PROJECT = """<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>aspenfs</groupId><artifactId>client</artifactId><version>0</version>
  <dependencies>
    <dependency>
      <groupId>io.etcd</groupId><artifactId>jetcd-core</artifactId><version>0.8.7</version>
    </dependency>
  </dependencies>
</project>
"""
NAMES = ("etcdctl", "python", "node", "go", "java")


def python_environment() -> Path:
    """A virtual environment with aetcd and Patroni, which is installed in the user's cache once."""
    if not (CACHE / "python/bin/patroni").exists():
        subprocess.run(["/usr/bin/python3", "-m", "venv", CACHE / "python"], check=True)
        subprocess.run([CACHE / "python/bin/pip", "install", "-q", *PYTHON_PACKAGES], check=True)
    return CACHE / "python"


def _go_program() -> Path:
    """Builds the Go client's script in the user's cache. Debian's Go is too old for it."""
    go = installed("go", GO_VERSION, "go-nocgo")
    (module := CACHE / "go").mkdir(parents=True, exist_ok=True)
    (module / "go.mod").write_text("module client\n")
    shutil.copy(HERE / "with_go.go", module)
    for words in ("get", GO_MODULE), ("mod", "tidy"), ("build", "-o", "client"):
        subprocess.run([go, *words], cwd=module, env=os.environ | {"CGO_ENABLED": "0"}, check=True)
    return module / "client"


def has_java() -> bool:
    return all(map(shutil.which, ("java", "mvn")))


def java_command(source: str) -> list[str | Path]:
    """Returns the command that runs a source file of this folder. Maven fetches jetcd once."""
    project = CACHE / "java/pom.xml"
    class_path = CACHE / "java/class-path"
    if not (class_path.exists() and project.read_text() == JAVA_PROJECT):
        project.parent.mkdir(parents=True, exist_ok=True)
        class_path.unlink(missing_ok=True)
        project.write_text(JAVA_PROJECT)
        goal = "dependency:build-classpath", f"-Dmdep.outputFile={class_path}"
        subprocess.run(["mvn", "--batch-mode", "--quiet", "--file", project, *goal], check=True)
    # The libraries' warnings would be part of the output.
    quiet = (
        "--sun-misc-unsafe-memory-access=allow",
        "--enable-native-access=ALL-UNNAMED",
        "-Dslf4j.internal.verbosity=ERROR",
        "-Djava.util.logging.config.file=/dev/null",
    )
    return ["java", *quiet, "-cp", class_path.read_text(), HERE / source]


def _command(name: str) -> list[str | Path]:
    if name == "java":
        return java_command("with_jetcd.java")
    if name == "etcdctl":
        return ["bash", HERE / "with_etcdctl.sh"]
    if name == "go":
        return [_go_program()]
    if name == "python":
        return [python_environment() / "bin/python", "-I", HERE / "with_aetcd.py"]
    if not (CACHE / "node/node_modules/etcd3").exists():
        quiet = ("--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier")
        subprocess.run(["npm", "install", "--prefix", CACHE / "node", *quiet, NODE_PACKAGE], check=True)
    return ["node", HERE / "with_etcd3.js"]


def findings(name: str, etcd: Server, other: Server) -> Iterator[str]:
    command = _command(name)
    theirs, ours = (_transcript(command, server) for server in (etcd, other))
    print(f"{name}: {len(theirs)} lines from etcd")
    if theirs[-1:] != ["done"]:
        yield "\n  ".join([f"{name} fails against etcd itself", *theirs[-20:]])
    elif theirs != ours:
        yield "\n  ".join([name, *difflib.unified_diff(theirs, ours, "etcd", "aspenfs", n=2, lineterm="")])


def _transcript(command: list[str | Path], server: Server) -> list[str]:
    for lease in server.ask("lease/leases", {}).get("leases", ()):
        server.ask("lease/revoke", lease)
    server.ask("kv/deleterange", {"key": b"\0", "range_end": b"\0"})
    done = subprocess.run(
        ["timeout", "180", *command, server.address],
        env=ENVIRONMENT | {"NODE_PATH": str(CACHE / "node/node_modules")},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    return done.stdout.decode(errors="replace").splitlines()
