"""People use git through a real sshd on each of three members, with keys and certificates.

The sshds listen on loopback, and nss_wrapper gives them the account `git`, so the machine's own sshd and
accounts stay as they are. It needs root, FUSE, openssh-server, libnss-wrapper and git-lfs.
"""

import argparse
import os
import socket
import subprocess
import sysconfig
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from tests.support.forge.gits import PLAIN
from tests.support.forge.sequences import serving
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.waiting import wait_for
from tools.stress_runs.vault_comparison.servers import running

SSHD: Final = Path("/usr/sbin/sshd")
NSS_WRAPPER: Final = Path("/usr/lib", sysconfig.get_config_var("MULTIARCH") or "", "libnss_wrapper.so")
PASSWD: Final = """root:*:0:0::/root:/bin/sh
sshd:*:4400:4400::/run/sshd:/usr/sbin/nologin
git:*:4401:4401::/:/bin/sh
"""
# As in Debian, the included file comes first. Its Match overrides the lax lines after it.
SERVER: Final = """
Include {home}/aspenfs{number}.conf
ListenAddress 127.0.0.1:{port}
HostKey {home}/host
AcceptEnv *
Subsystem sftp internal-sftp
PidFile none
"""
CLIENT: Final = """
Host n{number}
    HostName 127.0.0.1
    Port {port}
    HostKeyAlias host
    UserKnownHostsFile {home}/known_hosts
    IdentitiesOnly yes
    BatchMode yes
"""
PROLOGUE: Final = """
exec 2>&1 </dev/null
on() { local state=STATE$1; shift; aspen --state-dir "${!state}" "$@"; }
as() {
    export HOME=$TOP/$1 ASPEN_STATE_DIR=$TOP/none GIT_SSH_COMMAND="ssh -F $TOP/config -i $TOP/$1/${2:-id}"
    cd
}
ssh() { command $GIT_SSH_COMMAND "$@"; }
page() {
    local url=URL$1 ca=CA$1 path=$2; shift 2
    curl -sSL --cacert ${!ca} -b ~/cookies -c ~/cookies -H 'Sec-Fetch-Site: same-origin' "$@" "${!url}$path"
}
sign_in() { page $1 /sign-in -d mount=userpass -d username=$2 -d password=password-of-$2 -o /dev/null; }
"""
SET_UP: Final = """
ssh-keygen -qt ed25519 -N '' -f host; echo "host $(cat host.pub)" > known_hosts
echo 'path "forge/*" { capabilities = ["read", "update"] }
path "forge-account/*" { capabilities = ["update"] }
path "ssh-git/sign/git" { capabilities = ["update"] }' > git.hcl
on 1 secrets write sys/policies/acl/git policy=@git.hcl
on 1 secrets write sys/auth/userpass type=userpass
for name in ann bob; do
    mkdir $name; ssh-keygen -qt ed25519 -N '' -f $name/id
    on 1 secrets write auth/userpass/users/$name password=password-of-$name
    on 1 identity link $name userpass:$name
    on 1 identity group developers --add $name --policies git
done
on 1 secrets write sys/mounts/ssh-git type=ssh
on 1 secrets write ssh-git/config/ca key_type=ed25519
on 1 secrets write ssh-git/roles/git key_type=ca allow_user_certificates=true ttl=8h \
    allowed_users='{{identity.entity.id}}' allowed_users_template=true \
    default_user='{{identity.entity.id}}' default_user_template=true
on 1 forge create team/app --writer @developers; on 1 forge set team/app --protect main
for number in 1 2 3; do
    url=URL$number
    LD_PRELOAD=$WRAPPER on $number forge sshd --authority ssh-git --url ${!url} --host n$number \\
        > aspenfs$number.conf
done
"""
_SIGN: Final = "aspen secrets write ssh-git/sign/git public_key=@id.pub --field signed_key | head -n 1"
_PATCHES: Final = "/forge/team/app/-/patches"
KILL: Final = ": member 1 is killed"
# Commands, each with a part of its output.
STEPS: Final = (
    ("as bob; ssh git@n1", "Permission denied (publickey)"),
    ("as bob; echo password-of-bob | aspen login $URL1 --user bob --ca-cert $CA1; "
     f"{_SIGN} > id-cert.pub; ssh git@n2", "Hello bob!"),
    ("as bob; git clone git@n1:team/app.git; cd app; git checkout -b main; echo 'timeout = 10' > settings; "
     "git add .; git commit -m Begin; git push origin main", "[new branch]"),
    ("as bob; cd app; git commit --amend -m Other; git push -f origin main", "[remote rejected]"),
    ("as bob; GIT_TRACE_PACKET=1 git ls-remote git@n2:team/app", "version 2"),
    ("as bob; git -c protocol.version=0 clone git@n3:team/app old; cat old/settings", "timeout = 10"),
    ("as bob; git archive --remote=git@n2:team/app main | tar t", "settings"),
    ("as bob; sign_in 2 bob; page 2 /forge/team/app",
     "git clone git@n2:team/app.git"),
    ("as bob; git lfs install; cd app; git lfs track '*.bin'; "
     "for n in $(seq 12); do head -c ${n}00000 /dev/urandom > $n.bin; done; "
     "head -c 40M /dev/urandom > large.bin; "
     "git add .; git commit -m Large; git push origin HEAD:refs/heads/large", "[new branch]"),
    ("as bob; git clone -b large git@n3:team/app large; diff -r -x .git app large && echo same", "same"),
    ("as bob; cd large; git lfs lock large.bin; cd ../app; git lfs locks --verify", "O large.bin"),
    ("as bob; cd app; git lfs unlock large.bin", "Unlocked large.bin"),
    ("as bob; ssh git@n1 id", "has no shell"),
    ("as bob; ssh -s git@n1 sftp || echo exit $?", "exit 1"),  # sshd drops a subsystem's stderr
    ("as bob; ssh -o SetEnv=SSH_USER_AUTH=/dev/null git@n1", "Hello bob!"),
    ("as bob; ssh -W 127.0.0.1:$PORT1 git@n1", "administratively prohibited"),
    ("on 2 forge reflog team/app", "SHA256:"),
    ("on 1 restart; as bob; ssh git@n1", "Hello bob!"),
    # A person without an account on any host gets a patch merged, while a member is lost.
    ("as ann; echo password-of-ann | aspen login $URL1 --user ann --ca-cert $CA1; "
     "aspen account key add id.pub --title laptop; ssh git@n3", "Hello ann!"),
    ("as ann; git clone git@n1:team/app.git; cd app; git switch -c wait; echo 'timeout = 3' > settings; "
     "git commit -am 'Wait longer'; git push -u origin wait", "/-/patches/new?source=wait"),
    (f"as ann; sign_in 1 ann; page 1 '{_PATCHES}/new?source=wait' -d title=Patience", "Patience"),
    (f"as bob; page 2 {_PATCHES}/1 -d action=comment "
     f"-d body:1:new:1:{b'settings'.hex()}=Shorter", "Shorter"),
    (KILL, ""),
    ("as ann; cd app; echo 'timeout = 30' > settings; git commit -am Mend; git push", "Permission denied"),
    ("as ann; cd app; git remote set-url origin git@n3:team/app.git; git push", "(revision 2)"),
    (f"as ann; page 3 {_PATCHES}/1 -d action=resolve+body:1 -o /dev/null; "
     "on 2 review threads team/app 1", "resolved"),
    (f"as bob; page 2 {_PATCHES}/1 -d action=merge -d head=$(git -C ../ann/app rev-parse HEAD) -o /dev/null; "
     "git -C old pull -q; cat old/settings", "timeout = 30"),
    ("on 2 forge reflog team/app refs/heads/wait | grep -F $(ssh-keygen -lf ann/id.pub | cut -d' ' -f2)",
     " ann "),
    ("on 2 forge rename team/app team/service; as bob; git -C old fetch", "now called team/service"),
    ("as bob; git clone -qb large git@n3:team/app former; cmp {large,former}/large.bin && echo same", "same"),
    ("as bob; git clone -qb large -c http.sslCAInfo=$CA3 ${URL3/localhost/bob:password-of-bob@localhost}"
     "/forge/team/app.git by-https; cmp {large,by-https}/large.bin && echo same", "same"),
    ("ASPEN_STATE_DIR=$STATE3 git ls-remote aspen://team/app", "refs/heads/wait"),
    ("as bob; page 2 /forge/team/app/-/patches/1 -o /dev/null -w '%{url_effective}'", "/service/-/patches/1"),
    ("as bob; cd old; head -c 50M /dev/urandom > noise; git add .; git commit -qm Noise; time git push -q; "
     "time git clone -q git@n2:team/service ../new; cmp noise ../new/noise && echo same", "same"),
    ("as ann; aspen login $URL2 --user ann --ca-cert $CA2 <<< password-of-ann; "
     "aspen account key remove laptop; git -C app fetch", "Permission denied"),
    ("on 2 identity disable bob; as bob; git ls-remote git@n3:team/service", "identity is disabled"),
    ("on 2 forge sshd --off; as bob; ssh git@n2", "Permission denied (publickey)"),
)  # fmt: skip


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--verbose", action="store_true", help="print each command and its output")


def run(arguments: argparse.Namespace) -> int:
    if not SSHD.exists() or not NSS_WRAPPER.exists():
        raise SystemExit("install openssh-server and libnss-wrapper")
    Path("/run/sshd").mkdir(exist_ok=True)
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-git-ssh-")))
        cluster = stack.enter_context(Cluster(3, network=ProxyNetwork(3), deadline_s=900))
        environment, ports = _start(cluster, home), {node.number: free_port() for node in cluster}
        environment |= {f"PORT{number}": str(port) for number, port in ports.items()}

        def shell(script: str) -> subprocess.CompletedProcess[str]:
            command = ["timeout", "120", "bash", "-ec", PROLOGUE + script]
            return subprocess.run(
                command, cwd=home, env=environment, capture_output=True, text=True, check=False
            )

        assert not (done := shell(SET_UP)).returncode, done.stdout
        (home / "config").write_text(
            "".join(CLIENT.format(number=n, port=ports[n], home=home) for n in ports)
        )
        for number, port in ports.items():
            config, log = home / f"sshd{number}.conf", home / f"sshd{number}.log"
            config.write_text(SERVER.format(number=number, port=port, home=home))
            wrapped = environment | {"LD_PRELOAD": str(NSS_WRAPPER)}
            stack.enter_context(running([str(SSHD), "-De", "-f", str(config)], wrapped, log))
            assert wait_for(lambda port=port: listens(port), 30), log.read_text()
        for script, expected in STEPS:
            if script == KILL:
                cluster[1].kill()
                cluster.wait_leader(but=cluster[1])
            output = shell(script).stdout
            if expected not in output:
                print(f"FINDING {script}: expected {expected!r}, got:\n{output}", flush=True)
                print(*(log.read_text()[-500:] for log in home.glob("sshd*.log")), sep="\n")
                return 1  # the later steps build on this one
            if arguments.verbose:
                print(f"$ {script}\n{output[-2000:]}", flush=True)
    print(f"{len(STEPS)} commands run\nfindings: 0")
    return 0


def _start(cluster: Cluster, home: Path) -> dict[str, str]:
    """Starts the members with HTTPS and open secrets, and returns the environment of the commands."""
    servers = serving(cluster)
    (home / "passwd").write_text(PASSWD)
    (home / "group").write_text("root:x:0:\nsshd:x:4400:\ngit:x:4401:\n")
    environment = {name: value for name, value in PLAIN.items() if name != "GIT_CONFIG_GLOBAL"} | {
        "PATH": f"{BIN}:{os.environ['PATH']}",
        "TOP": str(home),
        "WRAPPER": str(NSS_WRAPPER),
        "NSS_WRAPPER_PASSWD": f"{home}/passwd",
        "NSS_WRAPPER_GROUP": f"{home}/group",
    }
    for number, one in enumerate(servers, 1):
        environment |= {
            f"STATE{number}": str(one.mount.state),
            f"URL{number}": f"https://localhost:{one.port}",
            f"CA{number}": one.certificate,
        }
    return environment


def listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
