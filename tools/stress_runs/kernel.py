"""Runs the mount's main tests on Debian's own kernel, which is Linux 6.1 in Debian 12.

    tools/stress kernel                       the mount's main tests, and some again with confined daemons
    tools/stress kernel PYTEST-ARGUMENTS      these files or folders; with options alone, the main tests
    tools/stress kernel --run COMMAND         one shell command
    tools/stress kernel --shell               a root shell

User-mode Linux runs that kernel as a process, with one processor and no network but loopback. It sees this
machine's files; what it changes is discarded. The exit code is that of pytest or the command, 124 after the
deadline, and 125 if the kernel failed. Missing Debian packages are installed.
"""

import argparse
import os
import random
import shlex
import signal
import subprocess
import sys
import tempfile
import termios
import time
from contextlib import suppress
from pathlib import Path

from tests.support.mount.forking import confinement
from tools.harness.dispatch import CLEANUP, ROOT

PASSES_ON = True
TESTS = [  # few, because a mount takes five seconds there
    "tests/mount/posix/test_data.py",
    "tests/mount/posix/test_locks.py",
    "tests/mount/posix/test_mapped.py",
    "tests/mount/posix/test_rename.py",
    "tests/mount/kv/test_kv.py",
    "tests/mount/kv/test_whole_values.py",
    "tests/mount/daemon/test_ending.py",
    "tests/cli/test_dying_daemon.py",
    "tests/mount/events/test_inotify.py",
    "tests/mount/takeover/test_takeover.py",
    "tests/mount/takeover/test_forge_topics.py",
    "tests/mount/takeover/test_kv.py",
    "tests/mount/takeover/test_object_store.py",
    "tests/mount/takeover/test_secrets.py",
]
CONFINED_TESTS = [  # they run once in each of `confinement.MODES`
    "tests/mount/kv/test_whole_values.py",
    "tests/mount/coherence/test_coherence.py",
    "tests/mount/coherence/test_paths.py",
]
PACKAGES = [  # as in tools/setup/lib.sh
    "user-mode-linux command -v linux.uml",
    "kmod test -x /sbin/modprobe",
    "e2fsprogs test -x /sbin/mkfs.ext4",
    "iproute2 command -v ip",
]
DISK_BYTES = 32 << 30  # a sparse file
GRACE_S = 30  # after the deadline: for pytest's report, and as long again for the kernel to end
NICENESS = -15
NO_TEST_CHOSEN = 5  # pytest's exit code
TIMED_OUT, KERNEL_FAILED = 124, 125  # as in timeout(1)

# The kernel's first process. The root becomes an overlay, so that programs can write wherever they usually
# do. The directory `shared` is the only one of this machine that is mounted for writing.
INIT = """#!/bin/sh -e
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
mount -t proc proc /proc
trap 'echo o > /proc/sysrq-trigger; sleep 60' EXIT
insmod /usr/lib/uml/modules/$(uname -r)/kernel/fs/overlayfs/overlay.ko
mount -t ext4 -o noinit_itable /dev/ubda /sys
cd /sys
mkdir upper work root
mkdir -m 1777 scratch
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
mkdir -p root/scratch root/lib/modules
mount --bind scratch root/scratch
cd root
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t devtmpfs devtmpfs dev
mount -t tmpfs -o mode=755 tmpfs run
mkdir dev/pts dev/shm run/host run/shared
mount -t devpts devpts dev/pts
mount -t tmpfs tmpfs dev/shm
mount -t hostfs -o {shared} hostfs run/shared
pivot_root . run/host
umount -l /run/host
ln -s /proc/self/fd /dev/fd
ln -s fd/0 /dev/stdin
ln -s fd/1 /dev/stdout
ln -s fd/2 /dev/stderr
mount --bind /usr/lib/uml/modules /lib/modules
modprobe -a fuse loop
chmod 666 /dev/fuse
mount -t fusectl fusectl /sys/fs/fuse/connections
hostname localhost
ip link set lo up
ulimit -n 65536
cd {directory}
mkfifo /run/output # not the file itself, which `> /dev/stderr` would truncate
cat /run/output >> /run/shared/output &
copier=$! code=0
env -i {environment} > /run/output {command} || code=$?
echo $code > /run/shared/code
(sleep 2; kill $copier) & # a daemon may still have the pipe open
wait $copier
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument("--run", metavar="COMMAND", help="run this with bash, in place of pytest")
    instead.add_argument("--shell", action="store_true", help="a root shell, without a deadline")
    parser.add_argument("--deadline", type=int, default=5400, metavar="SECONDS", help="interrupt it then")
    parser.add_argument("--memory", type=int, default=4096, metavar="MIB", help="the kernel's memory")


def run(arguments: argparse.Namespace) -> int:
    if arguments.rest and (arguments.shell or arguments.run is not None):
        arguments.parser.error(f"--run and --shell take no arguments of pytest: {shlex.join(arguments.rest)}")
    if arguments.shell and not os.isatty(0):
        arguments.parser.error("--shell needs a terminal; use --run COMMAND")
    if min(arguments.deadline, arguments.memory) < 1:
        arguments.parser.error("--deadline and --memory must be positive")
    install = 'TOOL=tools/stress ROOT=$PWD; . tools/setup/lib.sh; install_missing "$@"'
    if subprocess.run(["bash", "-c", install, "bash", *PACKAGES], cwd=ROOT, check=False).returncode:
        return KERNEL_FAILED
    base = Path(CLEANUP.enter_context(tempfile.TemporaryDirectory(prefix="aspen-kernel-")))
    prepare(base, command_of(arguments))
    kernel = boot(base, arguments.memory, on_terminal=arguments.shell)
    if arguments.shell:
        kernel.wait()
    else:
        follow(kernel, base / "shared/output", arguments.deadline + 2 * GRACE_S)
    with suppress(FileNotFoundError, ValueError):
        code = int((base / "shared/code").read_text())
        if code == TIMED_OUT:
            print(f"tools/stress kernel: the deadline of {arguments.deadline} s has passed", file=sys.stderr)
        return code
    hangs = kernel.poll() is None
    print(*(base / "console").read_text(errors="replace").splitlines()[-40:], sep="\n", file=sys.stderr)
    print(f"tools/stress kernel: the kernel {'hangs' if hangs else 'ended early'}", file=sys.stderr)
    return TIMED_OUT if hangs else KERNEL_FAILED


def command_of(arguments: argparse.Namespace) -> str:
    """Returns the shell command that the first process runs."""
    if arguments.shell:
        return "setsid --ctty --wait bash --norc <>/dev/tty1 >&0 2>&0"
    words = ["bash", "-c", pytest_script(arguments.rest) if arguments.run is None else arguments.run]
    limit = f"timeout --signal=INT --kill-after={GRACE_S} {arguments.deadline}"
    return f"{limit} {shlex.join(words)} </dev/null 2>&1"


def pytest_script(options: list[str]) -> str:
    """Returns a script that makes all runs of pytest, and exits as the last one that has failed."""

    def pytest(tests: list[str]) -> str:
        paths = f"testpaths={' '.join(tests)}"  # pytest expands them if it is given no path
        return shlex.join([sys.executable, "-m", "pytest", "-p", "no:anyio", "-o", paths, *options])

    lines = [f"{pytest(TESTS)}; code=$?"]
    if not any((ROOT / word.partition("::")[0]).exists() for word in options):
        for mode in confinement.MODES:
            setting = f"{confinement.VARIABLE}={mode}"
            lines.append(f"echo; echo {setting}; {setting} {pytest(CONFINED_TESTS)}")
            lines.append(f"last=$?; case $last in 0 | {NO_TEST_CHOSEN}) ;; *) code=$last ;; esac")
    return "\n".join(["trap exit INT", *lines, "exit $code"])


def prepare(base: Path, command: str) -> None:
    """Makes the disk, the shared directory and the first process's script in `base`."""
    (base / "shared").mkdir()
    (base / "shared/output").touch()
    with (base / "disk").open("wb") as disk:
        disk.truncate(DISK_BYTES)
    lazily = "lazy_itable_init=1,lazy_journal_init=1"
    subprocess.run(["/sbin/mkfs.ext4", "-q", "-F", "-E", lazily, base / "disk"], check=True)
    environment = {
        name: value for name, value in os.environ.items() if name.startswith(("ASPEN_TEST_", "TERM", "LANG"))
    }
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin:/sbin"
    environment |= {"PATH": path, "HOME": "/root", "TMPDIR": "/scratch"}
    script = INIT.format(
        shared=shlex.quote(str(base / "shared")),
        directory=shlex.quote(str(ROOT)),
        environment=shlex.join(f"{name}={value}" for name, value in environment.items()),
        command=command,
    )
    (base / "init").write_text(script)
    (base / "init").chmod(0o755)


def boot(base: Path, memory_mib: int, *, on_terminal: bool) -> subprocess.Popen[bytes]:
    """Starts the kernel, whose messages go to the file `console`. It is killed when the run ends."""
    words = [f"mem={memory_mib}M", f"ubd0={base}/disk", f"uml_dir={base}", f"init={base}/init", "noreboot"]
    words += ["root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro", "con=null", "con0=null,fd:1"]
    terminal = []
    if on_terminal:
        terminal = [os.open(os.ttyname(0), os.O_RDWR)]  # opened anew, since the kernel makes it non-blocking
        CLEANUP.callback(termios.tcsetattr, 0, termios.TCSANOW, termios.tcgetattr(0))
        words.append(f"con1=fd:{terminal[0]}")
    # Each system call switches between two processes, which is twice as fast if they share a processor.
    os.sched_setaffinity(0, {random.choice(list(os.sched_getaffinity(0)))})
    with (base / "console").open("wb") as console:
        kernel = subprocess.Popen(
            ["linux.uml", *words],
            env=environment_for_kernel(base),
            stdin=subprocess.DEVNULL,
            stdout=console,
            stderr=console,
            pass_fds=terminal,
            start_new_session=True,  # it signals its whole process group when it ends
        )
    CLEANUP.callback(kill, kernel)
    # Linux shares a processor equally among sessions. Each daemon beside this kernel has one, and would get
    # as much time as a whole cluster inside it.
    with suppress(OSError):
        Path(f"/proc/{kernel.pid}/autogroup").write_text(str(NICENESS))
    return kernel


def environment_for_kernel(base: Path) -> dict[str, str]:
    """Returns this process's variables. On a processor with AMX they preload `kernel_xstate.c`."""
    if "amx_tile" not in Path("/proc/cpuinfo").read_text().split():
        return dict(os.environ)
    source = Path(__file__).with_name("kernel_xstate.c")
    library = base / "xstate.so"
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-Wl,-z,now", "-o", library, source], check=True)
    return {**os.environ, "LD_PRELOAD": str(library)}


def kill(kernel: subprocess.Popen[bytes]) -> None:
    """Kills the kernel and its programs, each of which is a process of this machine too."""
    with suppress(ProcessLookupError):
        os.killpg(kernel.pid, signal.SIGKILL)
    kernel.wait()


def follow(kernel: subprocess.Popen[bytes], output: Path, seconds: float) -> None:
    """Prints the file as it grows, until the kernel ends or the time is up."""
    deadline = time.monotonic() + seconds
    with output.open("rb") as file:
        while True:
            is_over = kernel.poll() is not None or time.monotonic() > deadline
            sys.stdout.buffer.write(file.read())
            sys.stdout.buffer.flush()
            if is_over:
                return
            time.sleep(0.2)
