"""What release 0.11.0 offers to scripts and programs is still there (`tests/compat/surface-0.11.0.txt`).

Metrics, paths and JSON fields need a mount (`tests/mount/upgrades/test_frozen_states.py`).
"""

import ast
import fnmatch
import inspect
import re
from collections import defaultdict
from operator import attrgetter

import click
import pytest
from starlette.routing import Match

from aspenfs import client, errors
from aspenfs.cli import mount
from aspenfs.cli.aspen import aspen
from aspenfs.console import output
from aspenfs.daemon.options.mount_options import given_options
from aspenfs.features.access.core import routes
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.etcd.core.messages import METHODS
from aspenfs.features.events.core import envelope
from aspenfs.features.secrets.core import plain_keys
from aspenfs.features.secrets.core.kv import engine as kv
from aspenfs.features.secrets.core.kv import unversioned
from aspenfs.features.secrets.core.pki import engine as pki
from aspenfs.features.secrets.core.ssh import engine as ssh
from aspenfs.features.secrets.core.transit import routes as transit
from tests.support.daemon.unmounted_node import opened
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import free_port
from tests.support.mount.releases import surface
from tests.support.trio_loop import in_trio

ENGINES = {"secret": kv, "KV1": unversioned, "keys": plain_keys, "pki": pki, "ssh": ssh, "transit": transit}
FLAG = re.compile(r"(?<![\w[-])--?\w[\w-]*")


def by_command(kind):
    found = defaultdict(list)
    for item in surface(kind):
        command, rest = re.fullmatch(r"(\S+(?: [a-z][\w-]*)*) (.*)", item).groups()
        found[command].append(rest)
    return found


def test_commands_take_their_options_and_arguments():
    options, arguments = by_command("option"), by_command("argument")
    for words in surface("command"):
        command, context = aspen, click.Context(aspen)
        for word in words.split()[1:]:
            command = command.get_command(context, word)
            assert command, words
        flags = {flag: one for one in command.get_params(context) for flag in one.opts + one.secondary_opts}
        assert set(FLAG.findall(" ".join(options[words]))) <= flags.keys(), words
        taken = [one for one in command.params if isinstance(one, click.Argument)]
        assert len(taken) >= len(arguments[words]), words
        for one, released in zip(taken, arguments[words] + ["(optional)"] * len(taken), strict=False):
            assert not (one.required and "(optional)" in released), words
            assert one.nargs == -1 or "(many)" not in released, words


def test_mount_takes_its_flags_and_options(capsys):
    with pytest.raises(SystemExit):
        mount._parse_arguments(["--help"])
    released = FLAG.findall(" ".join(by_command("option")["mount.aspen"]))
    assert set(released) <= set(FLAG.findall(capsys.readouterr().out))
    for word in (item.split()[0] for item in surface("mount-o") if "refused" not in item):
        if word.endswith("="):
            with pytest.raises(errors.InvalidArgument, match="needs a value"):
                given_options([word.removesuffix("=")])
        else:
            given_options([word])


@in_trio
async def test_a_node_has_the_control_methods(tmp_path):
    with opened(tmp_path, options=f"etcd=127.0.0.1:{free_port()}") as node:
        commands = node._control_server().commands
    assert {item.split()[0] for item in surface("method")} <= commands.keys()
    assert [name for name in surface("method-u") if commands[name].for_users is None] == []


def test_vaults_routes_take_their_verbs_and_fields():
    for item in surface("verb"):
        path, verb, fields = re.fullmatch(r"/v1/(\S+) (\w+).*:(.*)", re.sub(r"\{.*?}", "x", item)).groups()
        engine, _, below = path.partition("/")
        table, path = (ENGINES[engine].ROUTES, below) if engine in ENGINES else (routes.ROUTES, path)
        found = table.find(path, SecretsOperation(verb))
        assert found, item
        known = found.route.fields(SecretsOperation(verb))
        assert set(fields.split()) <= known.taken | known.nested.keys(), item


def test_events_errors_alerts_and_etcds_methods_keep_their_names():
    assert [name for name in surface("event") if not fnmatch.filter(envelope.TYPES, name)] == []
    assert [getattr(errors, name).__name__ for name in surface("error")] == surface("error")
    alerts = re.findall(r"alert: (\w+)", (ROOT / "aspenfs/system/alerts.yml").read_text())
    assert set(surface("alert")) <= set(alerts)
    methods = {f"{one.path}  /v3/{one.gateway_path}" for one in METHODS.values()}
    assert {item for item in surface("etcd") if item.startswith("/")} <= methods


def test_the_python_client_takes_its_arguments_by_position_and_by_name():
    for item in (item for item in surface("python") if "(" in item):
        name, _, rest = item.partition("(")
        released = ast.parse(f"def f({rest}: ...").body[0].args
        positional, named = ([one.arg for one in some] for some in (released.args, released.kwonlyargs))
        signature = inspect.signature(attrgetter(name)(client))
        bound = signature.bind(*positional, **{one: one for one in named})
        assert bound.arguments == {one: one for one in positional + named}, item
        signature.bind(*positional[: len(positional) - len(released.defaults)])
    assert {re.match(r"\w+", item)[0] for item in surface("python")} <= set(client.__all__)


def test_exit_codes_keep_their_numbers():
    assert (output.EXIT_REFUSED, output.EXIT_COMPARE_FAILED, output.EXIT_UNREACHABLE) == (1, 3, 4)
    assert re.findall(r"\d+", surface("exit")[-1]) == [str(code.value) for code in mount.ExitCode]


def test_the_source_still_names_each_variable():
    files = *ROOT.glob("aspenfs/**/*.py"), ROOT / "tools/up"
    source = b"".join(file.read_bytes() for file in files)
    assert [item for item in surface("env") if item.split()[0].encode() not in source] == []


@in_trio
async def test_the_web_server_has_the_routes(tmp_path):
    """A route that takes all paths below it has its own table, from which the reference is generated."""
    with opened(tmp_path) as node:
        served = node.front._routes()
    words = set(re.findall(r"[\w-]+", (ROOT / "docs/reference/routes.md").read_text()))
    for path in (item.split()[-1] for item in surface("route") if " /v1/" not in f" {item}"):
        asked = path.replace("[.git]", "")
        scope = {"type": "http", "method": "GET", "path": asked, "raw_path": asked.encode(), "headers": []}
        assert any(route.matches(scope)[0] != Match.NONE for route in served), path
        assert set(re.findall(r"[a-z][\w-]*", path)) <= words, path
