"""`aspen secrets allow|guard|policy|opener|keygen`: the commands that grant access to secrets and to
unsealing.
"""

import grp
import os
import pwd
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.access.cli.requests import ask
from aspenfs.access.core.seal.keyring import KEY_BYTES
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, failures, print_json
from aspenfs.crypto.age.keys import KEYS_BYTES_MAX, read_identities, secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.features.secrets.cli.completion import SecretPath
from aspenfs.features.secrets.cli.kv import Secret
from aspenfs.host import user_files
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import HTTP_JSON_BYTES_MAX

_READS: Final = ("read", "list")
_WRITES: Final = ("create", "read", "update", "patch", "delete", "list")


@click.command("allow")
@click.argument("user")
@click.argument("paths", nargs=-1, required=True, metavar="PATH...", type=SecretPath())
@click.option("--write", "writes", is_flag=True, help="Write and delete, too.")
@click.option(
    "--host", "hosts", multiple=True, metavar="NAME", help="Only on these hosts; * stands for any text."
)
@click.pass_obj
def allow(
    settings: GlobalOptions, user: str, paths: Sequence[str], writes: bool, hosts: Sequence[str]
) -> None:
    """Let USER read the secrets at each PATH: those below it, if it ends with /.

    USER is a user of this host or a uid, or a group as @NAME. What was allowed before stays. The rules are in
    the policy user-USER, which `aspen secrets policy` shows.
    """
    name, kind, number = _numbers(user)
    policy = f"{kind}-{name}".lower()
    former = _known(settings, f"sys/policies/acl/{policy}").get("policy", "")
    allowed = "".join(
        f"{rule}\n" for path in paths for rule in _rules(settings, path, writes) if rule not in former
    )
    if allowed:
        ask(settings, "update", f"sys/policies/acl/{policy}", {"policy": former + allowed})
    rule = f"auth/unix/users/{policy}"
    known = _known(settings, rule)
    policies = {policy, *known.get("policies", ())}
    data: dict[str, Any] = {"uid" if kind == "user" else "gid": number, "policies": sorted(policies)}
    ask(settings, "update", rule, data | ({"hosts": list(hosts)} if hosts else {}))
    click.echo(f"{user} may {'write' if writes else 'read'} {', '.join(paths)}")


def _numbers(user: str) -> tuple[str, str, int]:
    """Resolves USER or @GROUP to (name, "user" or "group", uid or gid)."""
    is_group, name = user.startswith("@"), user.removeprefix("@")
    kind = "group" if is_group else "user"
    if name.isdecimal():
        return name, kind, int(name)
    try:
        return name, kind, grp.getgrnam(name).gr_gid if is_group else pwd.getpwnam(name).pw_uid
    except KeyError:
        raise Failure(
            f"there is no {kind} {name!r} on this host", advice=f"give the {kind}'s number"
        ) from None


def _rules(settings: GlobalOptions, path: str, writes: bool) -> list[str]:
    capabilities = ", ".join(f'"{word}"' for word in (_WRITES if writes else _READS))
    everything = "*" if path.endswith("/") else ""
    if path.split("/")[0] == "keys":
        return [f'path "{path}{everything}" {{ capabilities = [{capabilities}] }}']
    secret = Secret.at(settings, path)
    places = [
        secret.api_path(kind).rstrip("/") + ("/" + everything if everything else "")
        for kind in (("data", "metadata") if secret.has_versions else ("data",))
    ]
    return [f'path "{place}" {{ capabilities = [{capabilities}] }}' for place in places]


def _known(settings: GlobalOptions, path: str) -> dict[str, Any]:
    try:
        return dict(ask(settings, "read", path)["data"])
    except Failure as failure:
        if failure.name != "NotFound":
            raise
        return {}


@click.command("guard")
@click.argument("prefix")
@click.option("--remove", is_flag=True, help="Let everybody read it again.")
@click.pass_obj
def guard(settings: GlobalOptions, prefix: str, remove: bool) -> None:
    """Close the directory PREFIX of kv/ to everybody but root.

    Users whom a policy allows `keys/PREFIX/…` find its keys below secrets/keys/: `aspen secrets allow ann
    keys/PREFIX/`.
    """
    with failures(), settings.client() as client:
        mountpoint = client.call("status").result["mountpoint"]
        directory = Path(mountpoint, "kv", prefix.strip("/"))
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(0o755 if remove else 0o700)
    click.echo(f"kv/{prefix.strip('/')}/ is {'open to all' if remove else 'closed to all but root'}")


@click.group("opener")
def opener() -> None:
    """An opener is an age identity that opens the secrets at the start of a host, without anybody there.

    \b
    aspen secrets opener add web /etc/aspen.key
    mount -t aspen demo /mnt/aspen -o unseal=/etc/aspen.key

    Who can read that file and any host's state, or a backup, can read all secrets.
    """


@opener.command("add")
@click.argument("name")
@click.argument("file")
@click.pass_obj
def opener_add(settings: GlobalOptions, name: str, file: str) -> None:
    """Let whoever has the age identity in FILE open the secrets.

    If there is no such file, it is made, with a new identity. For an identity that is elsewhere give its
    recipient, age1…, in place of FILE. An opener that has this NAME already is replaced, on all hosts.
    """
    if file == "-":
        raise click.UsageError("FILE cannot be standard input: give a file, or the recipient age1…")
    with failures():
        recipient = file if file.startswith("age1") else _recipient(Path(file))
    known: Sequence[str] = ()
    with suppress(Failure):  # a policy may allow the write alone
        known = ask(settings, "list", "sys/openers")["data"]["keys"]
    ask(settings, "update", f"sys/openers/{name}", {"recipient": recipient})
    if name in known:
        click.echo(
            f"aspen: the opener {name} was replaced; if it had another key that a host still uses, "
            "add that key again under another name",
            err=True,
        )
    click.echo(f"mount with -o unseal={'FILE' if file == recipient else Path(file).absolute()}")


def _recipient(file: Path) -> str:
    """Returns the age recipient of the identity in `file`. Creates the file with a new identity if it does
    not exist.
    """
    if not file.exists():
        text = secret_text(X25519Identity, SystemEntropy().random_bytes(KEY_BYTES))
        write_key_file(file, text + "\n")
    return read_recipient(file)


def write_key_file(file: Path, text: str) -> None:
    """Creates a file that only its owner can read. Raises OSError, also if it exists."""
    with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400), "w", encoding="ascii") as new:
        new.write(text)
    user_files.sync(file)  # the only copy: it is on the disk before anything depends on it


def read_recipient(file: Path) -> str:
    try:
        return str(read_identities(user_files.read_bytes(file, KEYS_BYTES_MAX))[0].recipient)
    except errors.InvalidArgument as error:
        raise Failure(
            f"{file}: {error}",
            advice="name a file that does not exist, to get a new key",
            name=type(error).__name__,
        ) from None


@click.command("keygen")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def keygen(file: Path) -> None:
    """Print the recipient of the age identity in FILE, which is made if there is none."""
    with failures():
        click.echo(_recipient(file))


@opener.command("ls")
@click.pass_obj
def opener_ls(settings: GlobalOptions) -> None:
    """List the openers."""
    for name in ask(settings, "list", "sys/openers")["data"]["keys"]:
        click.echo(name)


@opener.command("rm")
@click.argument("name")
@click.pass_obj
def opener_rm(settings: GlobalOptions, name: str) -> None:
    """Remove an opener. If its key was stolen, run `aspen secrets replace-root` instead."""
    if name not in ask(settings, "list", "sys/openers")["data"]["keys"]:
        raise Failure(f"there is no opener {name}", advice="`aspen secrets opener ls` lists them")
    ask(settings, "delete", f"sys/openers/{name}")


@click.group("policy")
def policy() -> None:
    """Policies say which paths may be read and written, in Vault's language."""


@policy.command("ls")
@json_option
@click.pass_obj
def policy_ls(settings: GlobalOptions, as_json: bool) -> None:
    """List the policies."""
    names = ask(settings, "list", "sys/policies/acl")["data"]["keys"]
    if as_json:
        print_json(names)
    else:
        click.echo("\n".join(names))


@policy.command("show")
@click.argument("name")
@click.pass_obj
def policy_show(settings: GlobalOptions, name: str) -> None:
    """Print a policy, as it was written."""
    click.echo(ask(settings, "read", f"sys/policies/acl/{name}")["data"]["policy"], nl=False, color=True)


@policy.command("put")
@click.argument("name")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.pass_obj
def policy_put(settings: GlobalOptions, name: str, file: str) -> None:
    """Write the policy NAME from FILE, or - for standard input. HCL or JSON."""
    with failures():
        text = user_files.read_text(file, HTTP_JSON_BYTES_MAX)
    ask(settings, "update", f"sys/policies/acl/{name}", {"policy": text})


@policy.command("rm")
@click.argument("name")
@click.pass_obj
def policy_rm(settings: GlobalOptions, name: str) -> None:
    """Remove a policy: who has no other one may do nothing."""
    ask(settings, "read", f"sys/policies/acl/{name}", missing=f"there is no policy {name}")
    ask(settings, "delete", f"sys/policies/acl/{name}")
