"""What a shell appends to a file of settings is stored, or the shell reports an error."""

import itertools
import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from tests.support.mount.mounting import Mount

RULE = '[[rules]]\nrefs = "refs/heads/main"\n'
EVENTS = 'events = ["kv.write"]\n'
HOOK = f'{EVENTS}prefix = "kv/unused/"\n[topic]\nname = "t"\n'
_numbers = itertools.count()


@pytest.fixture(scope="module")
def shared_mount():
    with closing(Mount()) as mount:
        mount.start().aspen("secrets", "init")
        yield mount


def new_file(mount, kind):
    """Returns a file of settings, and the file that explains its errors, if it has one."""
    name = f"n{next(_numbers)}"
    top = mount.mountpoint
    if kind == "policy":
        (top / f"forge/{name}.git").mkdir()
        return top / f"forge/{name}/policy.toml", top / f"forge/{name}/error"
    if kind == "metadata":
        (top / "secrets/secret" / name).write_text("x")
        return top / "secrets/.metadata/secret" / name, None
    path = top / f"cluster/hooks/{name}.toml"
    if kind == "hook":
        path.write_text(HOOK)
    return path, path.with_suffix(".error")


def appends(shell, path, *texts):
    """Returns whether a shell succeeds in appending each text by a redirection of its own."""
    script = 'for text; do printf %s "$text" >> "$0"; done'
    return not subprocess.run([shell, "-ec", script, path, *texts], check=False).returncode


def append_bytewise(path, text):
    with path.open("ab", buffering=0) as file:
        for byte in text.encode():
            file.write(bytes([byte]))


@pytest.mark.parametrize(
    ("kind", "texts", "reason"),
    [
        ("policy", RULE.splitlines(keepends=True), "append a whole rule"),
        ("policy", [f"{RULE}aprovals = 2\n"], "aprovals"),
        ("policy", [f"{RULE}aprovals = 2"], "aprovals"),
        ("policy", [f'{RULE}approvals = "2"\n'], "whole number"),
        ("policy", [f"{RULE}checks = [\n1]"], "checks"),
        ("policy", ['[[rules]]\nrefs = "main"\n'], "pattern"),
        ("policy", ["[[rules]]\nrefs = 'refs/heads/main\n"], "Expected"),
        ("policy", [f"[[rules]]\napprovals = 1\n{RULE}"], "rule 1: refs"),
        ("policy", ['writers = ["ann"]'], "overwrite"),
        ("hook", ['timeout = "5s"\n'], "topic.timeout: no such field"),
        ("hook", ["[retry]\nattempts = 0\n"], "retry.attempts"),
        ("hook", ['[exec]\nshell = "true"\n'], "exactly one handler"),
        ("hook", ["#" * 17_000], "at most"),
        ("new hook", ["[retry]\nattempts = 3\n"], "events: is missing"),
        ("metadata", ['{"max_version": 3}'], None),
        ("metadata", ['{"max_versions": -1}\n'], None),
        ("metadata", ["max_versions = 3\n"], None),
    ],
)
def test_a_shell_reports_an_append_that_is_not_stored(mount, kind, texts, reason):
    for shell in ("bash", "dash"):  # only bash writes each line by itself
        path, explanation = new_file(mount, kind)
        before = path.exists() and path.read_text()
        assert not appends(shell, path, *texts)
        assert (path.exists() and path.read_text()) == before
        assert explanation is None or reason in explanation.read_text()


def test_a_rule_may_come_in_any_order_and_any_pieces(mount):
    path, _ = new_file(mount, "policy")
    path.write_text('readers = ["zoë"]\n')
    text = '[[rules]]\r\nreviewers = [\n"zoë", # it\'s her\n]\napprovals = 10\nrefs = """refs/tags/*"""'
    append_bytewise(path, text)
    assert appends("bash", path, RULE, "approvals = 2\n")
    assert path.read_text().endswith(f'approvals = 10\nreviewers = ["zoë"]\n\n{RULE}approvals = 2\n')


@pytest.mark.parametrize(
    "handler",
    [
        "[exec]\nshell = '''\n[ -e é ]\na = 1\n'''\n",
        '[exec]\ncommand = [\n"/bin/true",\n]\n',
        '[webhook]\ncertificate_secret = "s/c"\nurl_secret = "s/u"\nsecret = "s/k"\n[webhook.secret_headers]',
        '[topic]\nname = "t"\n',
        '[forward]\nsecret = "s/t"\n',
    ],
)
def test_a_hook_may_come_in_any_pieces(mount, handler):
    path, _ = new_file(mount, "new hook")
    text = f'prefix = "kv/unused/"\n{EVENTS}[retry]\ndelay = "1s"\n{handler}'
    append_bytewise(path, text)
    assert path.read_text() == text
    path.unlink()


@pytest.mark.parametrize(
    ("kind", "text"), [("policy", '[[rules]]\nrefs = "refs/tags/{}"\n'), ("hook", "[where.data.{}]\na = 1\n")]
)
def test_appenders_keep_what_the_others_have_added(mount, kind, text):
    path, _ = new_file(mount, kind)
    texts = [text.format(name) for name in "abcdef"]
    with path.open("ab", buffering=0) as early, ThreadPoolExecutor(4) as pool:
        assert all(pool.map(partial(appends, "dash", path), texts[:4]))
        early.write(texts[4].encode())
        os.fsync(early)
        early.write(texts[5].encode())
    assert [path.read_text().count(one) for one in texts] == [1] * 6


def test_metadata_may_come_in_any_pieces(mount):
    path, _ = new_file(mount, "metadata")
    wanted = {"max_versions": 12, "cas_required": True, "custom_metadata": {"owner": "zoë"}}
    append_bytewise(path, json.dumps(wanted, indent=2, ensure_ascii=False) + "\n")
    assert wanted.items() <= json.loads(path.read_text()).items()
