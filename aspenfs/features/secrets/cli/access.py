"""`aspen secrets allow|disallow|guard|policy|opener|keygen`: the commands that grant access to secrets and
to unsealing.
"""

import grp
import os
import pwd
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from aspenfs import errors
from aspenfs.access.cli.requests import ask, unless_older
from aspenfs.access.core.seal.keyring import KEY_BYTES
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, failures, print_json, to_json
from aspenfs.crypto.age.keys import KEYS_BYTES_MAX, read_identities, secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.features.secrets.cli.completion import SecretPath
from aspenfs.features.secrets.cli.key_places import require_outside_mounts, warn_if_in_mount
from aspenfs.features.secrets.cli.kv import Secret
from aspenfs.host import user_files
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import HTTP_JSON_BYTES_MAX

_VERBS: Final = {"read, list": "read", "create, read, update, patch, delete, list": "write"}


@click.command("allow")
@click.argument("user")
@click.argument("paths", nargs=-1, required=True, metavar="PATH...", type=SecretPath())
@click.option("--write", "writes", is_flag=True, help="Write and delete, too.")
@click.option(
    "--host", "hosts", multiple=True, metavar="NAME", help="Only on these hosts; * stands for any text."
)
@json_option
@click.pass_obj
def allow(
    settings: GlobalOptions,
    user: str,
    paths: Sequence[str],
    writes: bool,
    hosts: Sequence[str],
    as_json: bool,
) -> None:
    """Let USER read the secrets at each PATH: those below it, if it ends with /.

    USER is a user of this host or a uid, or @NAME for the processes whose primary group that is. What was
    allowed before stays, on its own hosts. All grants of USER are printed afterwards.

    Without --host, a new path holds only where all earlier grants of USER do. --host '*' is every host.
    """
    _change_grants(settings, "allow", user, paths, writes, hosts, as_json)


@click.command("disallow")
@click.argument("user")
@click.argument("paths", nargs=-1, required=True, metavar="PATH...", type=SecretPath())
@click.option("--write", "writes", is_flag=True, help="Only writing: USER can still read.")
@click.option("--host", "hosts", multiple=True, metavar="NAME", help="Only on these hosts.")
@json_option
@click.pass_obj
def disallow(
    settings: GlobalOptions,
    user: str,
    paths: Sequence[str],
    writes: bool,
    hosts: Sequence[str],
    as_json: bool,
) -> None:
    """Take back what `aspen secrets allow` has given USER at each PATH, and print the grants that are left.

    Rights from other paths, groups and policies stay: `aspen access check` shows whether one applies.
    """
    _change_grants(settings, "disallow", user, paths, writes, hosts, as_json)


def _change_grants(
    settings: GlobalOptions,
    verb: str,
    user: str,
    paths: Sequence[str],
    writes: bool,
    hosts: Sequence[str],
    as_json: bool,
) -> None:
    name, kind, number = _numbers(user)
    data = {
        verb: [place for path in paths for place in _policy_paths(settings, path)],
        "uid" if kind == "user" else "gid": number,
        **({"hosts": [host for given in hosts for host in given.split(",")]} if hosts else {}),
        "write": writes,
    }
    first, rules = f"{kind}-{name}".lower(), None
    with unless_older("allow is unknown"):
        rules = ask(settings, "update", f"auth/unix/users/{first}", data)["data"]["rules"]
    if rules is None:
        from aspenfs.access.cli import older_daemon

        rules = older_daemon.change_grants(settings, first, data)
    if as_json:
        print_json({kind: name, "rules": rules})
        return
    lines, who = [], user if kind == "user" else f"{user}, as a primary group,"
    for rule in rules:
        where = "" if "*" in rule["hosts"] else f" on {', '.join(rule['hosts']) or 'no host'}"
        lines += [f"{who} {right} {', '.join(some)}{where}" for right, some in _rights(rule["paths"]).items()]
        lines += [f"{who} has the policy {policy}{where}" for policy in rule["policies"]]
    click.echo("\n".join(lines) or f"{user} has no grants")


def _rights(paths: Mapping[str, Sequence[str]]) -> Mapping[str, Sequence[str]]:
    """Groups the paths of a policy by their right, such as "may read", and spells them as `allow` does."""
    rights: dict[str, list[str]] = {}
    twins = {path: path.replace("/data/", "/metadata/", 1) for path in paths if "/data/" in path}
    twins = {path: twin for path, twin in twins.items() if paths.get(twin) == paths[path]}
    for path in (path for path in paths if path not in twins.values()):
        words, shown = ", ".join(paths[path]), path.replace("/data/", "/", 1) if path in twins else path
        right = "is denied" if "deny" in words else f"may {_VERBS.get(words, words or 'not use')}"
        if right == "may read" and any(
            wider.endswith("*") and path.startswith(wider[:-1]) and "update" in paths[wider]
            for wider in paths
        ):
            right = "may read but not write"  # the most specific path of a policy decides
        rights.setdefault(right, []).append(shown.replace("/*", "/"))
    return rights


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


def _policy_paths(settings: GlobalOptions, path: str) -> list[str]:
    everything = "*" if path.endswith("/") else ""
    if path.split("/")[0] == "keys":
        return [path + everything]
    secret = Secret.at(settings, path)
    return [
        secret.api_path(kind).rstrip("/") + ("/" + everything if everything else "")
        for kind in (("data", "metadata") if secret.has_versions else ("data",))
    ]


@click.command("guard")
@click.argument("prefix")
@click.option("--remove", is_flag=True, help="Let everybody read it again.")
@click.pass_obj
def guard(settings: GlobalOptions, prefix: str, remove: bool) -> None:
    """Close the directory PREFIX of kv/ to everybody but root.

    PREFIX is how its keys begin: app/ and /app/ differ. The directory becomes root's, and stays so after
    --remove.

    Users whom a policy allows `keys/PREFIX/…` find its keys below secrets/keys/: `aspen secrets allow ann
    keys/PREFIX/`.
    """
    done = None
    with unless_older("kv.guard"), failures(), settings.client() as client:
        done = client.call("kv.guard", prefix=os.fsencode(prefix), remove=remove).result
    if done is None:
        from aspenfs.access.cli import older_daemon

        done = older_daemon.guard(settings, os.fsencode(prefix), remove)
    click.echo(f"{done['path']} is {'open to all' if remove else 'closed to all but root'}")
    for warning in done["warnings"]:
        click.echo(f"aspen: {warning}", err=True)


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
    if not file.startswith("age1"):
        require_outside_mounts(Path(file))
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
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400)
    try:
        with open(descriptor, "w", encoding="ascii") as new:
            new.write(text)
        user_files.sync(file)  # the only copy: it is on the disk before anything depends on it
    except OSError as error:
        with suppress(OSError):
            file.unlink()  # the next run would take it for a key
        raise OSError(error.errno, error.strerror, str(file)) from None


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
@json_option
def keygen(file: Path, as_json: bool) -> None:
    """Print the recipient of the age identity in FILE, which is made if there is none."""
    with failures():
        recipient = _recipient(file)
        click.echo(to_json({"recipient": recipient}) if as_json else recipient)
    warn_if_in_mount(file, "never use it for an opener, or for a file with an unseal_key")


@opener.command("ls")
@json_option
@click.pass_obj
def opener_ls(settings: GlobalOptions, as_json: bool) -> None:
    """List the openers."""
    names = ask(settings, "list", "sys/openers")["data"]["keys"]
    for line in [to_json(names)] if as_json else names:
        click.echo(line)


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
@json_option
@click.pass_obj
def policy_show(settings: GlobalOptions, name: str, as_json: bool) -> None:
    """Print a policy, as it was written."""
    found = ask(settings, "read", f"sys/policies/acl/{name}")["data"]
    if as_json:
        print_json(found)
    else:
        click.echo(found["policy"], nl=False, color=True)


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
