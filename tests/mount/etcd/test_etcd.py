"""etcd's API on a real mount: by gRPC with etcdctl, and through the JSON gateway."""

import base64
import http.client
import json
import os
import select
import signal
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.daemon.options.mount_options import parse_mount
from tests.support.mount.etcd_process import server_pid
from tests.support.mount.mounting import Mount, alive, find_keeper
from tests.support.mount.networks import free_port
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.self_signed import make

BYTES = {"key", "range_end", "value", "name", "keys"}


def convert(value, code, name=""):
    """Applies `code` to the fields that are bytes in the API."""
    if isinstance(value, dict):
        return {
            field: convert(one, code, "" if "password" in value else field) for field, one in value.items()
        }
    if isinstance(value, list):
        return [convert(one, code, name) for one in value]
    return code(value.encode()).decode() if name in BYTES and value is not True else value


class Etcd:
    def __init__(self):
        self.where, self.http = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        self.mount = Mount(f"etcd={self.where},http={self.http}")
        self.connect = partial(http.client.HTTPConnection, self.where, timeout=30)
        self.kv, self.command = self.mount.mountpoint / "kv", ["etcdctl", f"--endpoints={self.where}"]

    def ctl(self, *arguments, stdin=""):
        done = subprocess.run(
            [*self.command, *arguments], input=stdin, capture_output=True, text=True, timeout=DEADLINE_S
        )
        return done.stdout + done.stderr

    @contextmanager
    def post(self, path, *requests, headers=()):
        with closing(self.connect()) as connection:
            body = "".join(json.dumps(convert(one, base64.b64encode)) for one in requests)
            connection.request("POST", f"/v3/{path}", body, dict(headers))
            yield connection

    def __call__(self, path, headers=(), **request):
        with self.post(path, request, headers=headers) as connection:
            return convert(json.load(connection.getresponse()), base64.b64decode)

    @contextmanager
    def stream(self, path, *requests):
        with self.post(path, *requests) as connection, connection.getresponse() as response:
            yield (convert(json.loads(line), base64.b64decode)["result"] for line in response)

    def put(self, key, value="", **options):
        return int(self("kv/put", key=key, value=value, **options)["header"]["revision"])

    def keys(self, prefix, **options):
        found = self("kv/range", key=f"{prefix}/", range_end=f"{prefix}0", **options)
        return "".join(one["key"][-1] for one in found.get("kvs", ())), found.get("count"), "more" in found


@pytest.fixture(scope="module")
def etcd():
    served = Etcd()
    try:
        served.mount.start()
        yield served
    finally:
        served.mount.close()


def put(key, value="", **options):
    return {"request_put": {"key": key, "value": value, **options}}


def deletion(key, end=""):
    return {"request_delete_range": {"key": key, "range_end": end}}


@pytest.mark.parametrize(
    "where", ["*:2379", "192.0.2.1:2379", "127.0.0.1", "127.0.0.1:0", "[::1]:1,etcd_key=/a"]
)
def test_the_address_has_a_port_and_beyond_loopback_a_certificate(where):
    with pytest.raises(errors.InvalidArgument, match=r"options? etcd"):
        parse_mount("demo", "/mnt", [f"etcd={where}"], environ={}, uid=0)


def test_the_gateway_refuses_what_is_not_base64(etcd):
    good, bad = ("Pz8/Pw==", "Pz8_Pw", "Pz8/\nPw==\n"), ("10.0.0.1:80", "bar", "YQ==YQ==", "...", "ab cd")
    for value in good + bad:
        one = {"key": "YjY0", "value": value}
        for path, request in ("put", one), ("txn", {"success": [{"requestPut": one}]}):
            with closing(etcd.connect()) as connection:
                connection.request("POST", f"/v3/kv/{path}", json.dumps(request))
                assert connection.getresponse().status == (200 if value in good else 400), value
            assert (etcd.kv / "b64").read_text() == "????"


def test_keys_are_files(etcd):
    assert etcd.ctl("put", "a", "plain") == etcd.ctl("put", "/a", "slash") == "OK\n"
    assert [(etcd.kv / name).read_text() for name in ("a", "%empty/a")] == ["plain", "slash"]
    (etcd.kv / "large").write_text("x" * 2**20)
    assert etcd.ctl("get", "large") == f"large\n{'x' * 2**20}\n"
    assert etcd.ctl("del", "a", "--prev-kv") == "1\na\nplain\n"
    assert "aspenfs: /etcdserverpb.Auth/AuthEnable is not supported" in etcd.ctl("auth", "enable")
    assert "127.0.0.1" in etcd.ctl("member", "list")
    assert ", 3.5.24, " in etcd.ctl("endpoint", "status")


def test_a_rename_wakes_a_watch_once_with_the_whole_value(etcd):
    revision = etcd.put("moved", "old")
    command = [*etcd.command, "watch", "moved", f"--rev={revision}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        try:
            assert [watch.stdout.readline() for _ in range(3)][-1] == "old\n"
            (etcd.kv / "moved.new").write_text("new")
            (etcd.kv / "moved.new").rename(etcd.kv / "moved")
            etcd.put("moved", "end")
            assert "".join(watch.stdout.readline() for _ in range(6)) == "PUT\nmoved\nnew\nPUT\nmoved\nend\n"
        finally:
            watch.kill()


def test_a_range_counts_sorts_and_filters(etcd):
    first, second, _ = (etcd.put(f"r/{key}", value) for key, value in ("c2", "a3", "b1"))
    assert etcd.keys("r", limit=2) == ("ab", "3", True)
    assert etcd.keys("r", count_only=True) == ("", "3", False)
    assert etcd.keys("r", sort_order="DESCEND", limit=1) == ("c", "3", True)
    assert etcd.keys("r", sort_target="VALUE", keys_only=True) == ("bca", "3", False)
    assert etcd.keys("r", min_mod_revision=second, serializable=True) == ("ab", "3", False)
    assert etcd.keys("r", revision=first) == ("c", "1", False)
    for part in "12":
        etcd("kv/txn", success=[put(f"many/{part}{number:03}") for number in range(128)])
    assert etcd.keys("many", limit=130) == ((("0123456789" * 13)[:128] + "01"), "256", True)


def test_transactions_compare_ranges_and_leases_and_nest(etcd):
    lease = etcd("lease/grant", TTL=600)["ID"]
    etcd.put("t/a", "kept", lease=lease)
    everything = {"key": "t/", "range_end": "t0"}
    leased = {"target": "LEASE", "lease": lease, **everything}
    inner = {"compare": [leased], "success": [put("t/b")], "failure": [put("t/c")]}
    for expected in ("ab", "abc"):
        done = etcd("kv/txn", success=[{"request_txn": inner}, {"request_range": everything}])
        assert "".join(one["key"][-1] for one in done["responses"][1]["response_range"]["kvs"]) == expected
    assert etcd("kv/put", key="t/a", ignore_value=True, prev_kv=True)["prev_kv"]["lease"] == lease
    (found,) = etcd("kv/range", key="t/a")["kvs"]
    assert (found["value"], found.get("lease")) == ("kept", None)


def test_one_of_many_transactions_finds_a_range_empty(etcd):
    empty = [{"key": "race/", "range_end": "race0", "target": "CREATE", "create_revision": 0}]
    with ThreadPoolExecutor(8) as pool:
        done = pool.map(lambda key: etcd("kv/txn", compare=empty, success=[put(f"race/{key}")]), range(8))
        assert sum("succeeded" in one for one in done) == 1


def test_only_a_later_nested_transaction_may_delete_what_a_nested_one_puts(etcd):
    delete = {"request_delete_range": {"key": "brief"}}
    puts, deletes = ({"request_txn": {"success": [one]}} for one in (put("brief"), delete))
    for refused in ([deletes, puts], [puts, delete], [put("brief"), deletes]):
        assert "duplicate key" in etcd("kv/txn", success=refused)["message"]
    last = etcd("kv/txn", success=[puts, deletes])["responses"][1]["response_txn"]["responses"][0]
    assert last["response_delete_range"]["deleted"] == "1"
    assert "kvs" not in etcd("kv/range", key="brief")


def test_errors_have_the_codes_and_texts_of_etcd(etcd):
    old, revision = etcd.put("e"), etcd.put("e")
    etcd("kv/compaction", revision=revision)
    for answer, code, text in [
        (etcd("kv/range", key="e", revision=old), 11, "mvcc: required revision has been compacted"),
        (etcd("kv/compaction", revision=revision), 11, "mvcc: required revision has been compacted"),
        (etcd("kv/range", key="e", revision=2**60), 11, "mvcc: required revision is a future revision"),
        (etcd("kv/put"), 3, "key is not provided"),
        (etcd("kv/put", key="none", ignore_lease=True), 3, "key not found"),
        (etcd("kv/put", key="e", lease=7), 5, "requested lease not found"),
        (etcd("kv/put", key="e", value="x" * (2**20 + 1)), 3, "request is too large"),
        (etcd("kv/txn", failure=[put("e"), put("e")]), 3, "duplicate key given in txn request"),
        (etcd("auth/authenticate"), 9, "authentication is not enabled"),
    ]:
        assert (answer["code"], answer["message"]) == (code, f"etcdserver: {text}")
    rest = {"request_delete_range": {"key": "zz", "range_end": "\0"}}
    assert etcd("kv/txn", success=[rest, put("zzz")])["succeeded"]
    assert list(etcd("kv/deleterange", key="e" * 5000)) == ["header"]
    assert etcd("kv/put", key="e", misspelt=True)["code"] == 3
    assert etcd("kv/put", key="e", headers={"Origin": "http://example.org"})["code"] == 7
    assert etcd("maintenance/defragment")["code"] == 12
    with etcd.stream("watch", {"create_request": {"key": "e", "start_revision": old}}) as responses:
        assert next(responses)["created"]
        assert next(responses)["compact_revision"] == str(revision)


def test_spared_values_are_compacted_for_clients_and_their_compaction_erases_them(etcd):
    first, second, _ = (etcd.put("spared", value) for value in "123")
    etcd.put("another", "1")
    etcd.mount.aspen("kv", "history", "--erase", "another")  # which compacts, and spares
    assert etcd("kv/range", key="spared", revision=first)["code"] == 11
    assert len(os.listdir(values := etcd.mount.mountpoint / ".kv-history/spared")) == 3
    assert etcd("kv/compaction", revision=second + 1)["code"] == 11
    assert len(os.listdir(values)) == 2
    etcd.ctl("compact", str(etcd.put("elsewhere")))
    assert len(os.listdir(values)) == 1


def test_an_erased_value_is_compacted_for_clients_and_other_keys_are_not(etcd):
    etcd.put("kept", "1")
    pasted = etcd.put("pasted", "hunter2")
    replaced = etcd.put("pasted", "clean")
    etcd.put("kept", "2")
    etcd.mount.aspen("kv", "forget", "pasted")
    assert etcd("kv/range", key="pasted", revision=pasted)["code"] == 11
    assert etcd("kv/range", key="p", range_end="q", revision=pasted)["code"] == 11
    assert etcd("kv/range", key="kept", revision=pasted)["kvs"][0]["value"] == "1"
    for first in (pasted, replaced):
        create = {"key": "pasted", "prev_kv": True, "start_revision": first}
        with etcd.stream("watch", {"create_request": create}) as responses:
            ended = next(response for response in responses if not response.get("created"))
        assert (ended["canceled"], "events" in ended) == (True, False)
    revision = etcd.put("pasted", "later")
    create = {"key": "pasted", "start_revision": ended["compact_revision"]}
    with etcd.stream("watch", {"create_request": create}) as responses:
        (event,) = next(response for response in responses if "events" in response)["events"]
    assert int(event["kv"]["mod_revision"]) == revision


def test_the_end_of_a_lease_reaches_a_watch_with_the_previous_value(etcd):
    lease = etcd("lease/grant", TTL=600)["ID"]
    revision = etcd.put("leased", "last", lease=lease)
    assert etcd("lease/timetolive", ID=lease, keys=True)["keys"] == ["leased"]
    assert "keepalived with TTL(600)" in etcd.ctl("lease", "keep-alive", "--once", f"{int(lease):x}")
    create = {"key": "leased", "prev_kv": True, "filters": ["NOPUT"], "start_revision": revision}
    newest = etcd.put("elsewhere")
    with etcd.stream("watch", {"create_request": create}, {"progress_request": {}}) as responses:
        assert next(responses)["created"]
        progress = next(responses)
        assert (progress["watch_id"], int(progress["header"]["revision"]) >= newest) == ("-1", True)
        etcd("lease/revoke", ID=lease)
        (event,) = next(responses)["events"]
    assert (event["type"], event["prev_kv"]["value"]) == ("DELETE", "last")
    assert etcd("lease/timetolive", ID=lease)["TTL"] == "-1"


def test_a_watch_that_is_not_read_misses_nothing(etcd):
    watches = [{"create_request": {"key": "slow", "watch_id": number}} for number in range(1, 9)]
    seen = {str(number): [] for number in range(1, 9)}
    with etcd.stream("watch", *watches) as responses:
        assert all(next(responses)["created"] for _ in watches)
        revisions = [etcd.put("slow", "x" * 500_000) for _ in range(4)]
        for _ in range(4 * len(watches)):
            response = next(responses)
            seen[response["watch_id"]].append(int(response["events"][0]["kv"]["mod_revision"]))
    assert list(seen.values()) == [revisions] * len(watches)


def test_a_quiet_watch_gets_only_events_and_resumes_past_an_automatic_compaction(etcd):
    def from_first(prefix):
        return {"create_request": {"key": f"{prefix}/", "range_end": f"{prefix}0", "start_revision": first}}

    first = max(etcd.put(key) for key in ("another", "quiet/a", "written/a", "deleted/a")) + 1
    with etcd.stream("watch", from_first("quiet")) as steady:
        assert next(steady)["created"]
        etcd.put("written/a")
        etcd("kv/deleterange", key="deleted/a")
        etcd.mount.aspen("kv", "history", "--erase", "another")  # compacts as the cluster does by itself
        for prefix in ("written", "deleted"):
            with etcd.stream("watch", from_first(prefix)) as responses:
                assert next(responses)["created"]
                assert int(next(responses)["compact_revision"]) > first
        with etcd.stream("watch", from_first("quiet"), {"progress_request": {}}) as resumed:
            assert next(resumed)["created"]
            assert next(resumed)["watch_id"] == "-1"
            etcd.put("quiet/b")
            for responses in (steady, resumed):
                assert next(responses)["events"][0]["kv"]["key"] == "quiet/b"


def test_renewals_that_arrive_together_share_a_commit(etcd):
    leases = [etcd("lease/grant", TTL=ttl)["ID"] for ttl in (500, 600)]
    with etcd.stream("lease/keepalive", *({"ID": one} for one in (leases[0], 7, -1, *leases))) as responses:
        answers = list(responses)
    assert [one.get("TTL") for one in answers] == ["500", None, None, "500", "600"]
    assert len({one["header"]["revision"] for one in answers}) == 1


def test_a_transaction_compares_many_keys(etcd):
    revision = int(etcd("kv/txn", success=[put(f"wide/{one}") for one in range(70)])["header"]["revision"])
    older = {
        "key": "wide/",
        "range_end": "wide0",
        "target": "MOD",
        "result": "LESS",
        "mod_revision": revision + 1,
    }
    answers = [etcd("kv/txn", compare=[older], success=[put("wide/new")]) for _ in range(2)]
    assert [set(one) for one in answers] == [{"header", "succeeded", "responses"}, {"header"}]


def test_a_page_of_a_large_range_shows_only_the_earlier_writes_of_its_transaction(etcd):
    etcd("kv/txn", success=[put(f"page/{one}", "old") for one in range(10, 80)])
    page = {"request_range": {"key": "page/", "range_end": "page0", "limit": 1}}
    last = {"request_range": page["request_range"] | {"sort_order": "DESCEND"}}
    delete = deletion("page/1")
    for operations, expected in [
        ([page, put("page/1", "a"), page, put("page/0", "b"), page], ["old 70", "a 71", "b 72"]),
        ([page, delete], ["b 72"]),
        ([page, delete], ["b 71"]),
        ([deletion("page/", "page/11"), page, deletion("page/0", "page/12"), page], ["old 69", "old 68"]),
        ([put("page/8", "c"), last, put("page/9", "d")], ["c 69"]),
        ([put("page/0", "e"), last, page, put("page/9", "f")], ["d 71", "e 71"]),
        ([put("page/a", "g"), last, deletion("page/9", "\0")], ["g 72"]),
    ]:
        ranges = (one.get("response_range") for one in etcd("kv/txn", success=operations)["responses"])
        assert [f"{one['kvs'][0]['value']} {one['count']}" for one in ranges if one] == expected


def test_a_transaction_does_not_load_the_values_of_a_range_that_it_counts(etcd):
    etcd("kv/txn", success=[put(f"heavy/{one}", "x" * 14_000) for one in range(70)])
    etcd("kv/txn", success=[put(f"heavy/a{one}", "x" * 500_000) for one in range(2)])
    etcd.put("heavy/b", "x" * 500_000)
    count = {"request_range": {"key": "heavy/", "range_end": "heavy0", "count_only": True}}
    done = etcd("kv/txn", success=[put("light"), *[count] * 120])  # together more than a response may have
    assert done["responses"][-1]["response_range"]["count"] == "73"
    done = etcd("kv/txn", success=[put("heavy/c"), *[count] * 120, put("heavy/d")])
    assert done["responses"][-2]["response_range"]["count"] == "74"


def test_the_limit_on_a_response_counts_all_ranges_and_is_checked_before_the_commit(etcd):
    for number in range(3):
        etcd.put(f"wide/{number}", "x" * 1_000_000)
    ranges = [{"request_range": {"key": "wide/", "range_end": "wide0"}}] * 100
    for operations in ranges, [put("refused"), *ranges]:
        assert "the response exceeds 256 MiB" in etcd("kv/txn", success=operations)["message"]
    assert "kvs" not in etcd("kv/range", key="refused")
    assert etcd("kv/txn", success=[put("accepted")], failure=ranges)["succeeded"]


def test_readers_of_a_prefix_skip_the_swap_files_that_a_mount_has_made(etcd):
    folder, prefix = etcd.kv / "zone", {"key": "zone/", "range_end": "zone0"}
    etcd.put("zone/.api.swa")
    (folder / ".api.swa").write_text("edited")
    (folder / ".b.swp").write_text("swap")
    (folder / "#b#").touch(exist_ok=False)
    (folder / ".#b").symlink_to("ann@host")
    revision = etcd.put("zone/b")
    assert etcd.keys("zone") == ("ab", "2", False)
    assert etcd.keys("zone", limit=1) == ("a", "2", True)
    assert etcd("kv/range", key="zone/.b.swp")["kvs"][0]["value"] == "swap"
    unleased = {**prefix, "target": "LEASE", "result": "EQUAL", "lease": 0}
    done = etcd("kv/txn", compare=[unleased], success=[{"request_range": prefix}, put("elsewhere")])
    assert done["responses"][0]["response_range"]["count"] == "2"

    (folder / "#b#").rename(folder / "c")
    etcd.put("zone/.b.swp")
    assert etcd.keys("zone") == ("apbc", "4", False)
    assert etcd.keys("zone", count_only=True, revision=revision)[1] == "2"


def test_a_watch_of_a_prefix_skips_swap_files(etcd):
    first = etcd.put("edited/a") + 1
    prefix = {"key": "edited/", "range_end": "edited0", "start_revision": first}
    with etcd.stream("watch", {"create_request": prefix}) as responses:
        assert next(responses)["created"]
        (etcd.kv / "edited/.a.swp").write_text("swap")
        (etcd.kv / "edited/.a.swp").unlink()
        etcd.put("edited/a")
        assert [event["kv"]["key"] for event in next(responses)["events"]] == ["edited/a"]
    exact = {"key": "edited/.a.swp", "start_revision": first}
    with etcd.stream("watch", {"create_request": exact}) as responses:
        assert next(responses)["created"]
        assert next(responses)["events"][0]["kv"]["value"] == "swap"


def test_the_probes_answer(etcd):
    for path, text in ("/readyz", "ok\n"), ("/livez?verbose", "[+]serializable_read ok\nok\n"):
        with closing(etcd.connect()) as connection:
            connection.request("GET", path)
            assert connection.getresponse().read().decode() == text


def test_a_lock_goes_to_the_oldest_contender_that_still_waits(etcd):
    held = etcd("lock/lock", name="lock")["key"]
    with etcd.post("lock/lock", {"name": "lock"}) as leaving:
        assert wait_for(lambda: etcd.keys("lock")[1] == "2", 30)
        with etcd.post("lock/lock", {"name": "lock"}) as waiting:
            assert wait_for(lambda: etcd.keys("lock")[1] == "3", 30)
            leaving.close()
            assert wait_for(lambda: etcd.keys("lock")[1] == "2", 30)
            assert not select.select([waiting.sock], [], [], 0.1)[0]
            etcd("lock/unlock", key=held)
            assert "key" in json.load(waiting.getresponse())


def test_an_election_is_observed(etcd):
    leader = etcd("election/campaign", name="vote", value="first")["leader"]
    with etcd.stream("election/observe", {"name": "vote"}) as leaders:
        assert next(leaders)["kv"]["value"] == "first"
        etcd("election/proclaim", leader=leader, value="second")
        etcd("election/resign", leader=leader)
        assert etcd("election/leader", name="vote")["message"] == "election: no leader"
        etcd("election/campaign", name="vote", value="third")
        assert [next(leaders)["kv"]["value"] for _ in range(2)] == ["second", "third"]
    assert etcd("election/proclaim", leader=leader)["message"] == "election: not leader"


def test_the_server_is_restarted_and_clients_wait_for_the_next_daemon(etcd):
    etcd.mount.assert_healthy()
    os.kill(first := server_pid(etcd.mount), signal.SIGKILL)
    assert wait_for(lambda: not alive(first), 30)
    etcd.put("again")
    second = server_pid(etcd.mount)
    os.kill(keeper := find_keeper(etcd.mount.state), signal.SIGSTOP)  # so that no successor starts yet
    with ExitStack() as stack:
        try:
            os.kill(etcd.mount.pid, signal.SIGKILL)
            assert wait_for(lambda: not alive(second) and not alive(etcd.mount.pid), 30)
            waiting = stack.enter_context(etcd.post("kv/put", {"key": "again"}))
            web = stack.enter_context(closing(http.client.HTTPConnection(etcd.http, timeout=DEADLINE_S)))
            web.request("GET", "/v1/sys/init")
        finally:
            os.kill(keeper, signal.SIGCONT)
        etcd.mount.await_successor()
        assert waiting.getresponse().status == web.getresponse().status == 200


POLICY = """
path "keys/app/*" { capabilities = ["create", "update", "read", "list", "delete"] }
path "keys/app/sub/é" { capabilities = ["deny"] }
path "keys/drop/*" { capabilities = ["create", "update"] }
path "etcd/leases" { capabilities = ["update"] }
"""


def test_with_a_certificate_policies_decide(etcd):
    mount = etcd.mount
    lease = etcd("lease/grant", TTL=600)["ID"]
    etcd.put("other", lease=lease)
    etcd.put("app/older")
    make(mount.base / "a", "localhost")
    mount.aspen("secrets", "init")
    mount.aspen("secrets", "policy", "put", "app", "-", stdin=POLICY.encode())
    mount.aspen("secrets", "write", "sys/auth/userpass", "type=userpass")
    mount.aspen("secrets", "write", "auth/userpass/users/ann", "password=word", "token_policies=app")
    mount.restart("-o", f"etcd_cert={mount.base}/a.crt,etcd_key={mount.base}/a.key")
    where = etcd.where.replace("127.0.0.1", "localhost")
    context = ssl.create_default_context(cafile=mount.base / "a.crt")
    etcd.connect = partial(http.client.HTTPSConnection, where, timeout=30, context=context)
    etcd.command = ["etcdctl", f"--endpoints=https://{where}", f"--cacert={mount.base}/a.crt"]

    assert etcd("kv/range", key="app/a")["message"] == "etcdserver: user name is empty"
    assert etcd.ctl("--user=ann:word", "put", "app/private", "1") == "OK\n"
    assert etcd.ctl("--user=ann:word", "put", "app/older", "1") == "OK\n"
    assert [(etcd.kv / "app" / name).stat().st_mode & 0o777 for name in ("private", "older")] == [
        0o600,
        0o644,
    ]
    mount.aspen("kv", "delete", "app/private", "app/older")
    assert etcd("kv/range", key="app/a", headers={"Authorization": "wrong"})["code"] == 16
    assert "authentication failed" in etcd.ctl("--user=ann:wrong", "get", "app/a")
    assert etcd.ctl("--user=ann:word", "put", "app/a", "1") == "OK\n"
    with etcd.post("auth/authenticate", {"name": "ann", "password": "word"}) as connection:
        token = json.load(connection.getresponse())["token"]
    ann = partial(etcd, headers={"Authorization": token})
    assert "permission denied" in etcd.ctl(f"--user=@token:{token}", "watch", "other")
    assert ann("kv/range", key="app/a", range_end="app/b")["count"] == "1"
    assert "code" not in ann("kv/put", key="drop/a", value="x" * 100_000)
    assert "too large" in etcd("auth/authenticate", name="ann", password="x" * 17_000)["message"]
    held = ann("lock/lock", name="app/lock", lease=ann("lease/grant", TTL=600)["ID"])["key"]
    for path, request in [
        ("kv/range", {"key": "other"}),
        ("kv/range", {"key": "app/", "range_end": "app0"}),  # a rule denies one of its keys
        ("kv/range", {"key": "app/a", "range_end": "\0"}),
        ("kv/put", {"key": "drop/a", "prev_kv": True}),
        ("kv/deleterange", {"key": "app/sub/é"}),
        ("kv/txn", {"compare": [{"key": "other"}]}),
        ("kv/txn", {"failure": [{"request_txn": {"success": [put("other")]}}]}),
        ("kv/compaction", {"revision": 1}),
        ("lease/revoke", {"ID": lease}),
        ("lease/timetolive", {"ID": lease, "keys": True}),
        ("lock/unlock", {"key": "other"}),
        ("election/observe", {"name": "vote"}),
    ]:
        assert ann(path, **request).get("code") == 7, (path, request)

    def contenders():
        return ann("kv/range", key="app/lock/", range_end="app/lock0").get("kvs", [])

    for path in ("election/campaign", "lock/lock"):  # a recheck ends the first, and its turn the second
        other = etcd("auth/authenticate", name="ann", password="word")["token"]
        with etcd.post(path, {"name": "app/lock"}, headers={"Authorization": other}) as waiting:
            assert wait_for(lambda: len(contenders()) == 2, 30)
            mount.aspen("secrets", "write", "auth/token/revoke", f"token={other}")
            if path == "lock/lock":
                ann("lock/unlock", key=held)
            assert json.load(waiting.getresponse()).get("code") == 16
    assert wait_for(lambda: not contenders(), 30)

    create = {"create_request": {"key": "app/a"}}
    with etcd.post("watch", create, headers={"Authorization": token}) as watch, watch.getresponse() as lines:
        assert json.loads(lines.readline())["result"]["created"]
        mount.aspen("secrets", "policy", "put", "app", "-", stdin=POLICY.replace("keys/app", "none").encode())
        assert json.loads(lines.readline())["error"]["grpc_code"] == 7


def test_a_watch_with_a_revoked_token_is_told_to_resume_and_then_to_log_in(etcd):
    etcd.mount.aspen("secrets", "policy", "put", "app", "-", stdin=POLICY.encode())
    token = etcd("auth/authenticate", name="ann", password="word")["token"]
    post = partial(etcd.post, "watch", {"create_request": {"key": "app/a"}}, headers={"Authorization": token})
    with post() as watch, watch.getresponse() as lines:
        assert json.loads(lines.readline())["result"]["created"]
        etcd.mount.aspen("secrets", "write", "auth/token/revoke", f"token={token}")
        assert json.loads(lines.readline())["error"]["grpc_code"] == 14
    with post() as watch, watch.getresponse() as lines:
        assert json.loads(lines.readline())["result"]["cancel_reason"].endswith("invalid auth token")


def test_curl_offers_both_protocols_and_gets_the_gateway_over_http2(etcd):
    url = f"https://{etcd.where.replace('127.0.0.1', 'localhost')}"
    curl = ["curl", "-qsS", "--noproxy", "*", "--cacert", etcd.mount.base / "a.crt"]

    def ask(path, request=None, token=""):
        options = ["-H", f"Authorization: {token}", "-w", "\n%{http_version} %{http_code}"]
        options += ["--data-binary", "@-"] if request else []
        stdin = json.dumps(convert(request or {}, base64.b64encode))
        output = subprocess.check_output([*curl, *options, url + path], input=stdin, text=True, timeout=60)
        body, _, status = output.rpartition("\n")
        return status, body

    assert ask("/readyz") == ("2 200", "ok\n")
    assert ask("/v3/kv/range", {"key": "app/curl"}, "wrong")[0] == "2 401"
    token = json.loads(ask("/v3/auth/authenticate", {"name": "ann", "password": "word"})[1])["token"]
    create = json.dumps(convert({"create_request": {"key": "app/curl"}}, base64.b64encode))
    command = [*curl, "-N", "-m", "60", "-H", f"Authorization: {token}", "-d", create, f"{url}/v3/watch"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as watch:
        try:
            assert json.loads(watch.stdout.readline())["result"]["created"]
            assert ask("/v3/kv/put", {"key": "app/curl", "value": 2**20 * "x"}, token)[0] == "2 200"
            (event,) = json.loads(watch.stdout.readline())["result"]["events"]
        finally:
            watch.kill()
    assert base64.b64decode(event["kv"]["value"]) == 2**20 * b"x"


def test_a_certificate_logs_in_until_it_is_revoked(etcd, tmp_path):
    with ControlClient(str(etcd.mount.state / "ctl.sock")) as control:

        def secrets(path, operation="update", **data):
            return control.call("secrets.request", operation=operation, path=path, data=data).result["data"]

        secrets("sys/policies/acl/app", policy=POLICY)
        root = secrets("pki/root/generate/internal", common_name="ca", key_type="ec")["certificate"]
        secrets("pki/roles/any", allow_any_name=True, key_type="ec")
        issued = secrets("pki/issue/any", common_name="web", ttl="1h")
        (pem := tmp_path / "web.pem").write_text(f"{issued['certificate']}\n{issued['private_key']}\n")
        web = partial(etcd.ctl, f"--cert={pem}", f"--key={pem}")
        assert "auth/cert refuses" in web("get", "app/a")
        secrets("sys/auth/cert", type="cert")
        secrets("auth/cert/certs/web", certificate=root, token_policies="app")
        before = secrets("auth/token/accessors", "list")["keys"]
        assert web("put", "app/a", stdin="x" * 2**20) == "OK\n"  # far more than an anonymous client may send
        assert "permission denied" in web("get", "other")
        secrets("auth/cert/certs/web", token_policies="default")
        assert "permission denied" in web("get", "app/a")
        secrets("auth/cert/certs/web", token_policies="app")

        etcd.connect.keywords["context"].load_cert_chain(pem)
        with etcd.post("watch", {"create_request": {"key": "app/a"}}) as watch, watch.getresponse() as lines:
            assert json.loads(lines.readline())["result"]["created"]
            assert (
                len(secrets("auth/token/accessors", "list")["keys"]) == len(before) + 3
            )  # one for each change
            secrets("pki/revoke", serial_number=issued["serial_number"])
            assert "auth/cert refuses" in web("get", "app/a")
            assert "auth/cert refuses" in json.loads(lines.readline())["error"]["message"]


@long_only
def test_a_renewed_certificate_is_served_by_the_same_process(etcd):
    make(etcd.mount.base / "a", "localhost")
    etcd.mount.restart("-o", f"etcd_cert={etcd.mount.base}/a.crt,etcd_key={etcd.mount.base}/a.key")
    served = partial(ssl.get_server_certificate, tuple(etcd.where.split(":")), timeout=30)
    assert served() == (etcd.mount.base / "a.crt").read_text()
    pid = server_pid(etcd.mount)
    make(etcd.mount.base / "a", "localhost")
    assert wait_for(lambda: served() == (etcd.mount.base / "a.crt").read_text(), 40)
    assert server_pid(etcd.mount) == pid


def test_the_server_ends_with_the_mount(etcd):
    last = server_pid(etcd.mount)
    etcd.mount.stop()
    assert not alive(last)
