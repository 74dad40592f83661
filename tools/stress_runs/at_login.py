"""The step `at-login` of `tools/stress boot`: a user's mount under the unit of `aspen attach --at-login`.

One host is both the member and Kim's laptop. Starting and stopping `user@.service` stands for her login and
logout, as logind would do it.
"""

import shlex

from tools.stress_runs.container import Container

PATIENCE_S = 60.0
PASSWORD = "correct-horse-battery"
FOLDER = shlex.quote("/home/kim/our 100%h $HOME")  # systemd would split it, and expand both
ATTACH = f"aspen attach {FOLDER} --export team"
IS_MOUNTED = f"grep -qx plan {FOLDER}/plan"
MEMBER = "aspenfs@mnt-aspen.service"
MANAGER = "user@1000.service"
# The container lacks pam_systemd, which sets this variable.
MANAGER_SETTINGS = "[Service]\nPAMName=\nEnvironment=XDG_RUNTIME_DIR=/run/user/%i\n"

SET_UP = f"""
useradd --create-home --uid 1000 kim
chmod 666 /dev/fuse
aspen install-system
aspen setup demo /mnt/aspen --listen 127.0.0.1:7420 --yes --keys /root/keys.txt
cp /mnt/aspen/secrets/aspen-https/ca.pem /home/kim
echo {PASSWORD} | aspen account add kim --same-person --password-file -
aspen share files/team --with kim --write
install -m 644 <(echo plan) /mnt/aspen/files/team/plan
"""
LOG_IN = f"echo {PASSWORD} | aspen login https://127.0.0.1:8200 --user kim --ca-cert ca.pem"


def _as_kim(script: str) -> str:
    user = "setpriv --reuid kim --regid kim --init-groups env HOME=/home/kim XDG_RUNTIME_DIR=/run/user/1000"
    return f"{user} bash -ec {shlex.quote(f'cd; {script}')}"


def check(box: Container) -> None:
    """a user's mount returns at each login, also after a time offline or an ended login"""

    def kim(script: str, *, check: bool = True) -> str:
        return box.sh(_as_kim(script), check=check)

    def wait_until(script: str) -> None:
        box.wait_until(_as_kim(script), PATIENCE_S)

    def check_is_bare() -> None:
        assert "Permission denied" in kim(f"echo lost > {FOLDER}/lost", check=False)

    box.write(f"/etc/systemd/system/{MANAGER}.d/stress.conf", MANAGER_SETTINGS)
    box.sh(SET_UP)
    kim(LOG_IN)
    assert "needs your user's systemd" in kim(f"{ATTACH} --at-login", check=False)

    box.sh(f"systemctl start {MANAGER}")
    printed = kim(f"{ATTACH} --at-login")
    print(printed)
    unit = printed.splitlines()[-1].split()[0]
    state = f"systemctl --user show -P ActiveState {unit}"
    assert kim(f"{IS_MOUNTED}; {state}") == "active"
    assert "hvs." not in kim(f"systemctl --user cat {unit}")
    assert "mounted already" in kim(f"{ATTACH} --at-login")

    print("    an unmount stays, and a killed keeper is replaced", flush=True)
    kim(f"fusermount3 -u {FOLDER}")
    wait_until(f"[ $({state}) = inactive ]")
    check_is_bare()
    kim(f"systemctl --user start {unit}")
    wait_until(IS_MOUNTED)
    kim(f"systemctl --user kill --signal KILL {unit}")
    wait_until(f"[ $(systemctl --user show -P NRestarts {unit}) = 1 ] && {IS_MOUNTED}")

    print("    a logout unmounts, and a login while offline mounts later", flush=True)
    box.sh(f"systemctl stop {MANAGER} {MEMBER}; ! grep /home/kim /proc/mounts")
    box.sh(f"systemctl start {MANAGER}")
    wait_until("(aspen status 2>&1 || :) | grep 'not mounted yet: no member'")
    check_is_bare()
    assert kim(f"systemctl --user stop {unit}; {state}") == "inactive"
    box.sh(f"{_as_kim(f'systemctl --user start {unit}')}; systemctl start {MEMBER}")
    wait_until(IS_MOUNTED)

    print("    after a reboot with an ended login, `aspen login` is enough", flush=True)
    box.sh("aspen identity sign-out kim")
    box.reboot()
    box.sh(f"chmod 666 /dev/fuse; systemctl start {MANAGER}")
    wait_until("(aspen status 2>&1 || :) | grep 'has expired or was revoked'")
    print(kim("aspen status", check=False))
    check_is_bare()
    kim(LOG_IN)
    wait_until(IS_MOUNTED)

    print("    a mount by hand is left alone, and the printed line removes the unit", flush=True)
    kim(f"systemctl --user stop {unit}; {ATTACH}; systemctl --user start {unit}")
    assert kim(f"{IS_MOUNTED}; {state}") == "inactive"
    kim(f"fusermount3 -u {FOLDER}")
    wait_until("! pgrep -u kim -f 'aspenfs[.]cli[.]'")
    kim(f"systemctl --user start {unit}")
    wait_until(IS_MOUNTED)
    kim(printed.partition("to remove that: ")[2])
    assert not kim(f"find .config -name {unit}; rmdir {FOLDER}")
