"""Declarations, filters, the retry policy, and what a host's file allows. Nothing is run or sent."""

import re
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.features.events.core.envelope import GAP, StreamEvent
from aspenfs.features.hooks.core import allowlist
from aspenfs.features.hooks.core.declaration import RetryPolicy, parse

ON = 'events = ["kv.*"]\n'
GOOD = ON + 'topic.name = "t"\n'
HOOK = ON + 'webhook.secret = "secret/ci"\nwebhook.url = '
CALL = HOOK + '"https://example.org/"\nwebhook.'


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("events = [", "invalid TOML"),
        ("a = " + "[" * 5000, "nested|invalid TOML"),
        (ON, "exactly one handler"),
        (GOOD + 'exec.shell = "true"', "exactly one handler"),
        ('topic.name = "t"', "events: is missing"),
        ('events = ["kv.put"]\ntopic.name = "t"', "kv.write"),
        (GOOD + 'prefix = "app/"', "prefix: must be a path"),
        (GOOD + 'where.ref = "main"', "data.FIELD"),
        (GOOD + "where.subject = []", "must be a pattern"),
        (ON + "[exec]", "either command or shell"),
        (GOOD + "timeout = 30", "timeout: must be a duration"),
        (GOOD + "retry.attempts = true", "retry.attempts"),
        (GOOD + "retry.attemps = 3", "retry.attemps: no such field"),
        (ON + 'exec.command = ["make"]', "absolute"),
        (ON + 'exec.command = "/bin/true"', "list of strings"),
        (ON + 'exec.command = ["/bin/echo", "\\u0000"]', "list of strings"),
        (ON + 'forward.secret = "aspenforward1-abc"', "never its value"),
        (HOOK + '"ftp://example.org/"', "https://"),
        (CALL + 'url_secret = "secret/url"', "cannot be combined with"),
        (CALL + 'headers.Authorization = "Bearer a"', "secret_headers"),
        (CALL + 'headers.X-Api-Key = "a"', "secret_headers"),
        (CALL + 'secret_headers.Authorization = "Bearer a"', "never its value"),
        (CALL + 'headers.Content-Length = "1"', "can set"),
        (CALL + 'headers.A = "1\\r\\nB: 2"', "one line"),
        (CALL + 'headers = {A = "1", a = "2"}', "or repeat one"),
        (CALL + 'proxy = "http://ann:word@proxy:3128"', "proxy_secret"),
        (CALL + 'proxy = "https://proxy"', "http://HOST:PORT"),
        (CALL + "pause_on = [200]", "300 to 599"),
        (HOOK + '"https://example.org/\\r\\nx:y"', "ASCII"),
        (HOOK + '"https://ann:word@example.org/"', "password"),
        (HOOK + '"https://example.org:99999/"', "webhook.url"),
        (HOOK + '"https://a..b/"', "webhook.url"),
    ],
    ids=lambda text: text[-24:],
)
def test_a_wrong_declaration_is_refused_with_its_cause(text: str, words: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=words):
        parse(text)


def test_an_event_must_pass_every_filter_but_a_gap_need_not() -> None:
    hook = parse(GOOD + 'prefix = "kv/app/"\nwhere.data.version = 1\nwhere.subject = ["*.conf", "*.ini"]')
    assert hook.wants(StreamEvent("kv.write", "kv/app/a.ini", {"version": 1}))
    assert not hook.wants(StreamEvent("kv.write", "kv/app/a.ini", {"version": 11}))
    assert not hook.wants(StreamEvent("kv.write", "kv/app/a.ini", {}))
    assert not hook.wants(StreamEvent("kv.write", "kv/app/a.txt", {"version": 1}))
    assert not hook.wants(StreamEvent("kv.write", "kv/b/a.ini", {"version": 1}))
    assert hook.wants(StreamEvent(GAP, "cluster/stream", {}))


def test_the_pause_doubles_and_honours_the_receiver_within_bounds() -> None:
    assert [RetryPolicy().pause_s(failures) for failures in (1, 2, 3, 10**6)] == [1, 2, 4, 300]
    assert [RetryPolicy().pause_s(2, asked_s) for asked_s in (1, 600, float("inf"))] == [2, 600, 3600]


def test_jitter_takes_up_to_half_off_a_pause_but_not_off_the_receivers() -> None:
    retry = parse(GOOD + 'retry = {delay = "8h", max_delay = "24h", jitter = true}').retry
    assert [retry.pause_s(3, 0, chance) / 3600 for chance in (0, 1)] == [24, 12]
    assert (retry.pause_s(1, 30_000, 1), RetryPolicy().pause_s(1, 0, 1)) == (30_000, 1)


def test_the_host_file_of_the_docs_allows_what_it_names_and_no_more() -> None:
    page = (Path(__file__).parents[4] / "docs/reference/events.md").read_text()
    allowed = allowlist.parse(re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[0])
    assert allowed.user_for(["/usr/bin/systemctl", "reload", "nginx"]) == "root"
    assert allowed.user_for(["/usr/bin/systemctl", "reload", "nginx", "sshd"]) is None
    assert allowed.user_for(["/usr/local/bin/notify", "x"]) == "nobody"
    assert allowed.user_for(["/bin/sh"]) is None
    assert allowed.may_connect("ci.internal", 443, "10.0.0.1")
    assert allowed.may_connect("10.0.0.7", 8443, "10.0.0.7")
    assert not allowed.may_connect("10.0.0.7", 22, "10.0.0.7")
    assert not allowed.may_connect("other.ci.internal", 8443, "10.0.0.7")


def test_the_patient_webhook_of_the_docs_retries_for_three_to_six_days() -> None:
    page = (Path(__file__).parents[4] / "docs/reference/events.md").read_text()
    retry = parse(re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[1]).retry
    totals_s = [sum(retry.pause_s(n, 0, chance) for n in range(1, retry.attempts)) for chance in (1, 0)]
    assert [round(one / 86_400) for one in totals_s] == [3, 6]


def test_a_program_needs_a_user_and_takes_no_arguments_by_default() -> None:
    with pytest.raises(errors.InvalidArgument, match="user: is missing"):
        allowlist.parse('[[exec]]\nprogram = "/bin/sh"')
    assert (
        allowlist.parse('[[exec]]\nprogram = "/bin/sh"\nuser = "a"').user_for(["/bin/sh", "-c", "id"]) is None
    )


def test_only_public_addresses_are_allowed_by_default() -> None:
    public = ["93.184.216.34", "2606:2800:220:1::1", "64:ff9b::5db8:d822"]
    others = [
        "127.0.0.1",
        "0.0.0.0",
        "10.1.2.3",
        "172.16.0.1",
        "192.168.1.1",
        "169.254.1.1",
        "100.64.0.1",
        "224.0.0.1",
        "255.255.255.255",
        "192.0.0.100",
        "::",
        "::1",
        "fe80::1%eth0",
        "fd00::1",
        "fec0::1",
        "ff0e::1",
        "::ffff:127.0.0.1",
        "::127.0.0.1",
        "64:ff9b::a00:1",
        "2002:a00:1::",
        "2001::1",
    ]
    decide = allowlist.HostAllowlist().may_connect
    assert [one for one in public + others if decide("example.org", 443, one)] == public


@pytest.mark.parametrize("where", ['subject = "secrets/secret/db"', 'data.mount = "secret"'])
def test_a_sealed_node_drops_no_event_for_want_of_the_mounts_name(where: str) -> None:
    hook = parse(f'events = ["secrets.*"]\ntopic.name = "t"\nwhere.data.path = "db"\nwhere.{where}')

    def wants(mount: str | None, path: str) -> bool:
        subject = f"secrets/{mount or 'kv_1234'}/{path}"
        return hook.wants(StreamEvent("secrets.write", subject, {"mount": mount, "path": path}))

    assert wants(None, "db")
    assert not wants(None, "other")
    assert not wants("other", "db")


@pytest.mark.parametrize("pattern", ["*", "forge.*", "forge.*ed", "forge.check.*", "forge.check.reported"])
def test_only_a_hook_that_names_results_of_checks_gets_them(pattern):
    hook = parse(f'events = ["kv.*", "{pattern}"]\ntopic.name = "t"')
    is_named = "check" in pattern
    assert hook.wants(StreamEvent("forge.check.reported", "forge/r/checks/1", {})) == is_named
