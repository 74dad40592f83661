"""The rules of queues and of parked jobs. `tests/properties/test_topic_jobs.py` adds random acts."""

from itertools import pairwise
from unittest.mock import patch

import pytest

from aspenfs import errors
from aspenfs.features.topics.core import check, model, rows
from aspenfs.features.topics.core.job_list import job_page
from aspenfs.features.topics.core.model import INLINE_BYTES_MAX, PENDING_MAX, TopicMessage
from aspenfs.features.topics.feature import FEATURE
from aspenfs.features.topics.service.monitor import TopicsMonitor
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import delete
from tests.support.topics.lone_node import alone

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
LARGE = bytes(INLINE_BYTES_MAX + 1)


async def queue(topics, *payloads, groups="g", key=b""):
    await topics.create("t", queue=True)
    for group in groups:
        await topics.create_group("t", group)
    await publish(topics, *payloads, key=key)


async def publish(topics, *payloads, key=b""):
    await topics.publish("t", [TopicMessage(payload, key) for payload in payloads])


async def work(topics, group="g", *, fails=(), delay_ms=0, limit=1000):
    """Receives one batch, and acknowledges all but the payloads in `fails`. Returns the payloads."""
    jobs = {one.id: await topics.payload(one.message) for one in await topics.receive("t", group, limit)}
    assert not await topics.nack("t", group, [id for id in jobs if jobs[id] in fails], delay_ms, "down")
    assert not await topics.ack("t", group, [id for id in jobs if jobs[id] not in fails])
    return list(jobs.values())


def listed(topics, *fields, **options):
    jobs = job_page(topics, "t", "g", (0, 0), topics.now_ms(), **options).jobs
    return [tuple(job[field] for field in fields) for job in jobs]


def kept(topics):
    return [message.inline for message in topics.read("t", 0, 0, 1000)]


def warnings(node):
    return [finding.kind.name for finding in TopicsMonitor(node.topics, node.clock).warnings()]


def age_s(node):
    series = TopicsMonitor(node.topics, node.clock).series()
    return series['group_oldest_message_age_seconds{topic="t",group="g"}']


async def publish_delayed(topics, delay_ms, *payloads, key=b""):
    messages = [TopicMessage(payload, key) for payload in payloads]
    await topics.publish_batch("t", messages, b"", 0, delay_ms=delay_ms)


@alone
async def test_the_backoff_doubles_up_to_an_hour_and_the_key_keeps_its_order(node, topics):
    await queue(topics, b"1", b"2", key=b"tea")
    delays_s = []
    for _ in range(15):
        assert await work(topics, fails=[b"1"]) == [b"1"]
        (due_in_ms,), _ = listed(topics, "due_in_ms")
        delays_s.append(due_in_ms // 1000)
        await node.after(due_in_ms - 1)
        assert await work(topics) == []
        await node.after(1)
    assert delays_s == [2**power for power in range(12)] + [3600] * 3
    assert await work(topics) + await work(topics) == [b"1", b"2"]


@alone
async def test_retries_and_new_jobs_take_turns(node, topics):
    await queue(topics, *[b"old"] * 50)
    await work(topics, fails=[b"old"])
    await publish(topics, b"new", b"new")
    await node.after(1000)
    taken = [(await work(topics, limit=1))[0] for _ in range(5)]
    assert taken == [b"old", b"new", b"old", b"new", b"old"]


@alone
async def test_a_request_reads_as_much_with_many_waiting_jobs_as_with_few_and_writes_a_small_row(
    node, topics
):
    async def cost():
        await node.after(0)
        await publish(topics, b"new", key=b"other")
        with patch.object(node.store, "get", wraps=node.store.get) as get:
            assert await work(topics) == [b"new"]
        (group_row,) = [row.value for _, row in rows.under(node.store, rows.GROUP)]
        assert len(group_row) < 1000
        return get.call_count

    async def add_waiting(count):
        await publish(topics, *[b"fails"] * count)
        await work(topics, fails=[b"fails"], delay_ms=DAY_MS)
        await publish(topics, *[b"fails"] * count, key=b"busy")
        await work(topics, fails=[b"fails"], delay_ms=DAY_MS)
        await work(topics)

    await queue(topics)
    await add_waiting(20)
    reads = await cost()
    await add_waiting(PENDING_MAX)
    assert topics.describe_group("t", "g")["waiting"] == 2 * PENDING_MAX + 40
    assert await cost() == reads


@alone
async def test_a_blocked_group_is_reported_until_the_upgrade_parks_its_messages(node, topics):
    await topics.create("t")
    await topics.create_group("t", "g")
    await publish(topics, *[b"later"] * PENDING_MAX)
    await work(topics, fails=[b"later"], delay_ms=HOUR_MS)
    await publish(topics, b"urgent")
    await node.after(0)
    assert (await work(topics), warnings(node)) == ([], ["topic_group_blocked"])
    (group_row,) = [row.value for _, row in rows.under(node.store, rows.GROUP)]
    *_, pending = fields = rows.unpack(group_row)
    assert (len(fields), {len(message) for _, message in pending}) == (5, {5}), "as 0.9.0 reads it"
    await node.store.require_level(levels.QUEUES)
    await node.after(0)
    assert (warnings(node), await work(topics)) == ([], [b"urgent"])
    await node.after(HOUR_MS)
    assert await work(topics) == [b"later"] * PENDING_MAX


@alone
async def test_retention_takes_parked_messages_from_other_topics_and_counts_them(node, topics):
    await node.store.require_level(levels.QUEUES)
    await topics.create("t", max_age_ms=HOUR_MS)
    await topics.create_group("t", "g")
    await publish(topics, *[b"old"] * 200, key=b"k")
    await work(topics, fails=[b"old"], delay_ms=DAY_MS)
    await node.after(HOUR_MS - 1)
    await publish(topics, b"young", key=b"k")
    await node.after(1)
    assert (await work(topics), topics.describe_group("t", "g")["skipped"]) == ([b"young"], 200)


@alone
async def test_a_job_stays_for_a_day_after_the_last_group_has_finished_it(node, topics):
    await queue(topics, b"a", b"b", groups="")
    await node.after(3 * DAY_MS)
    assert warnings(node) == ["queue_unread"]
    for group in "gh":
        await topics.create_group("t", group)
    await topics.create_group("t", "late", from_end=True)
    assert await work(topics) == await work(topics, "h", fails=[b"a", b"b"]) == [b"a", b"b"]
    await node.after(3 * DAY_MS)
    assert warnings(node) == ["queue_job_failing"]
    assert await work(topics, "h") == [b"a", b"b"]
    await node.after(DAY_MS - 1)
    await topics.seek("t", "g", model.START)
    assert (await work(topics), warnings(node)) == ([b"a", b"b"], [])
    await node.after(DAY_MS - 1)
    assert kept(topics) == [b"a", b"b"]
    await node.after(HOUR_MS + 1)
    assert kept(topics) == []


@pytest.mark.parametrize("ending", ["ack", "drop", "seek", "group", "topic"])
def test_a_stuck_job_keeps_only_itself_and_frees_its_chunks_at_its_end(ending):
    @alone
    async def play(node, topics):
        await queue(topics, LARGE, *[b"done"] * 30)
        await work(topics, fails=[LARGE])
        await node.after(DAY_MS + HOUR_MS)
        shown = topics.describe("t")
        assert (kept(topics), shown["messages"], shown["bytes"]) == ([], 1, len(LARGE))
        await topics.seek("t", "g", model.START)  # a replay must not give it up
        assert await work(topics, fails=[LARGE]) == [LARGE]
        if ending == "ack":
            await topics.retry("t", "g", "0/0")
            assert await work(topics) == [LARGE]
        elif ending == "drop":
            await topics.drop("t", "g", "0/0")
            await topics.redrive("t", "g")
            assert await work(topics) == [LARGE]
            await topics.delete("t.g.dead")
        elif ending == "seek":
            await topics.seek("t", "g", 1)
        elif ending == "group":
            with pytest.raises(errors.NotPermitted, match=r"unfinished jobs \(1\).*--force"):
                await topics.delete_group("t", "g")
            await topics.delete_group("t", "g", force=True)
        else:
            await topics.delete("t")
        await node.after(0)
        assert set(node.chunks.counts.values()) == {0}
        assert not [*rows.under(node.store, rows.COPY), *rows.under(node.store, rows.DISCARDED)]

    play()


@alone
async def test_a_deleted_group_leaves_no_rows_and_its_successor_no_jobs(node, topics):
    await queue(topics, *[b"fails"] * 300, b"done")
    await work(topics, fails=[b"fails"])
    await node.after(DAY_MS + HOUR_MS)
    await topics.delete_group("t", "g", force=True)
    await topics.create_group("t", "g")
    assert await work(topics) == []
    await node.after(0)
    assert not [row for kind in (*rows.SMALL_JOB_ROWS, rows.COPY) for row in rows.under(node.store, kind)]


@alone
async def test_short_space_removes_finished_jobs_at_once_but_copies_no_majority(node, topics):
    await queue(topics, b"done", *[b"fails"] * 5, b"done")
    await work(topics, fails=[b"fails"])
    node.is_short_of_space = True
    await node.after(0)
    assert kept(topics) == [b"fails"] * 5 + [b"done"]
    await publish(topics, *[b"done"] * 10)
    await work(topics)
    await node.after(0)
    assert (kept(topics), topics.describe("t")["messages"]) == ([], 5)


@alone
async def test_a_full_disk_parks_nothing_and_lets_a_queue_drain_in_order(node, topics):
    payloads = [b"%d" % number for number in range(60)]
    await queue(topics, *payloads[:40], key=b"k")
    await work(topics, fails=payloads)
    await publish(topics, *payloads[40:], key=b"k")
    commit = node.chunks.txn

    async def commit_if_essential(compares, then, named):
        if not all(operation[1].startswith(tuple(FEATURE.essential())) for operation in then):
            raise errors.NoSpace("full")
        return await commit(compares, then, named)

    node.chunks.txn = commit_if_essential
    node.is_disk_full = True
    assert (await work(topics), topics.describe_group("t", "g")["waiting"]) == ([], 40)
    await topics.retry("t", "g", "0/0")
    assert await work(topics, fails=payloads) == payloads[:1]
    await node.after(2000)
    assert [(await work(topics))[0] for _ in payloads] == payloads


@alone
async def test_a_forward_seek_repeats_finished_jobs_only_in_other_topics_and_says_so(node, topics):
    for is_queue, again in (True, []), (False, [b"done"] * 3 + [b"stuck"]):
        await topics.create("t", queue=is_queue)
        await topics.create_group("t", "g")
        await publish(topics, *[b"stuck"] * 20, *[b"done"] * 3, b"stuck")
        await work(topics, fails=[b"stuck"], delay_ms=HOUR_MS)
        (move,) = await topics.seek("t", "g", 20)
        assert (move["from"], move.get("repeated", 0)) == (0, 0 if is_queue else 3)
        assert await work(topics) == again
        assert listed(topics, "job") == ([("0/23",)] if is_queue else [])
        await topics.delete("t")


@alone
async def test_an_operator_sees_why_a_job_waits_and_drops_it_with_its_reason(node, topics):
    await queue(topics, b"1", b"2", key=b"tea")
    await topics.publish_batch("t", [TopicMessage(b"later")], b"", 0, delay_ms=HOUR_MS)
    await publish(topics, b"slow")
    first, _ = await topics.receive("t", "g", 9)
    await publish(topics, b"unread")
    await topics.nack("t", "g", [first.id], reason="é" * 1000)
    assert listed(topics, "job", "state", "behind", "attempts", "reason") == [
        ("0/0", "delayed", "", 1, "é" * 128),
        ("0/1", "behind", "0/0", 0, ""),
        ("0/2", "delayed", "", 0, ""),
        ("0/3", "running", "", 1, ""),
        ("0/4", "unread", "", 0, ""),
    ]
    await node.after(30_000)
    assert listed(topics, "job", only_failing=True) == [("0/0",), ("0/3",)]
    assert [topics.describe_group("t", "g")[count] for count in ("lag", "waiting", "failing")] == [5, 4, 2]
    for job in ("0/0", "0/3", "0/4"):
        await topics.drop("t", "g", job)
    reasons = [letter.headers["aspen-reason"].decode() for letter in topics.read("t.g.dead", 0, 0, 9)]
    assert reasons == ["é" * 128, "timeout", "dropped"]
    assert await work(topics) == [b"2"]
    await node.after(HOUR_MS + DAY_MS)
    assert "queue_unread" in warnings(node), "the delayed job has been due for a day"


@alone
async def test_a_job_that_was_read_behind_its_key_is_reported_if_no_worker_returns(node, topics):
    await queue(topics, b"1", b"2", key=b"tea")
    assert await work(topics) == [b"1"]
    await node.after(DAY_MS - 1)
    assert warnings(node) == []
    await node.after(1)
    assert warnings(node) == ["queue_unread"]


@alone
async def test_a_run_of_six_hours_is_reported_although_its_worker_extends_it(node, topics):
    await node.store.require_level(levels.JOB_TIMES)
    await queue(topics, b"fails", b"hangs")
    await topics.configure_group("t", "g", timeout_ms=4 * HOUR_MS)
    await work(topics, fails=[b"hangs"], delay_ms=1)
    await node.after(HOUR_MS // 2)
    (run,) = await topics.receive("t", "g")
    await node.after(3 * HOUR_MS)
    await topics.extend("t", "g", [run.id])
    await node.after(3 * HOUR_MS - 1)
    assert "queue_job_hung" not in warnings(node), "the earlier run does not count"
    await node.after(1)
    assert "queue_job_hung" in warnings(node)
    assert listed(topics, "state", "running_ms") == [("running", 6 * HOUR_MS)]
    await topics.nack("t", "g", [run.id])
    assert "queue_job_hung" not in warnings(node)


@alone
async def test_the_times_of_jobs_are_stored_only_from_their_level_on(node, topics):
    await queue(topics, b"hangs")
    await topics.configure_group("t", "g", timeout_ms=DAY_MS)
    await publish_delayed(topics, DAY_MS, b"later", key=b"k")
    await publish(topics, b"behind", key=b"k")
    (run,) = await topics.receive("t", "g", 9)
    await topics.extend("t", "g", [run.id])

    def stored(kind):
        return [rows.unpack(row.value) for _, row in rows.under(node.store, kind)]

    # Release 0.10.0 accepts only these numbers of fields.
    assert [len(job) for _, job in stored(rows.GROUP)[0][4]] == [7]
    assert [len(job) for job in stored(rows.JOB)] == [7, 7]
    assert [len(partition) for partition in stored(rows.TOPIC)[0][2]] == [3]
    assert ({len(segment) for segment in stored(rows.SEGMENT)}, stored(rows.HELD)) == ({3}, [])
    assert listed(topics, "running_ms")[0] == (None,)
    await node.store.require_level(levels.JOB_TIMES)
    await topics.extend("t", "g", [run.id])
    await node.after(6 * HOUR_MS)
    assert warnings(node) == ["queue_job_hung"]


@pytest.mark.parametrize("has_worker", [True, False])
def test_a_publishers_delay_adds_nothing_to_the_age_of_its_job_or_those_behind_it(has_worker):
    @alone
    async def play(node, topics):
        await node.store.require_level(levels.JOB_TIMES)
        await queue(topics)
        await publish_delayed(topics, 3 * DAY_MS, b"reminder", key=b"ann")
        await publish(topics, b"behind", key=b"ann")
        await publish_delayed(topics, 4 * DAY_MS, *[b"later"] * 300)
        if has_worker:
            assert await work(topics) == []
        await node.after(2 * DAY_MS)
        assert (age_s(node), warnings(node)) == (0, [])
        await node.after(DAY_MS + 5000)
        assert age_s(node) == 5

    play()


@alone
async def test_a_job_keeps_its_age_when_the_delayed_jobs_before_it_have_finished(node, topics):
    await node.store.require_level(levels.JOB_TIMES)
    await queue(topics)
    for days in (1, 3, 2):
        await publish_delayed(topics, days * DAY_MS, b"reminder", key=b"ann")
    await publish(topics, b"behind", key=b"ann")
    assert await work(topics) == []
    await node.after(3 * DAY_MS + 5000)
    for payload in (b"reminder", b"reminder", b"reminder"):
        assert await work(topics) == [payload]
        assert age_s(node) == 5
    assert await work(topics, fails=[b"behind"], delay_ms=HOUR_MS) == [b"behind"]
    await node.after(60_000)
    assert (age_s(node), list(rows.under(node.store, rows.HELD))) == (65, [])


@pytest.mark.parametrize("state", ["unread", "running", "failing"])
@pytest.mark.parametrize("delayed_count", [1, 300])
def test_delayed_jobs_do_not_hide_the_age_of_a_later_one(state, delayed_count):
    @alone
    async def play(node, topics):
        await node.store.require_level(levels.JOB_TIMES)
        await queue(topics)
        await topics.configure_group("t", "g", timeout_ms=DAY_MS)
        await publish_delayed(topics, DAY_MS, *[b"later"] * delayed_count)
        await publish(topics, *[b"now"] * 20)
        if state == "running":
            assert await topics.receive("t", "g", 20)
        elif state == "failing":
            assert await work(topics, fails=[b"now"], delay_ms=2 * DAY_MS)
        await node.after(2 * HOUR_MS)
        assert age_s(node) == 7200

    play()


@alone
async def test_a_delayed_job_counts_as_waiting_before_a_worker_has_read_it(node, topics):
    def waiting():
        return topics.describe_group("t", "g")["waiting"]

    await node.store.require_level(levels.JOB_TIMES)
    await queue(topics, b"first")
    delayed = TopicMessage(b"later", headers={model.DELAY_HEADER: b"60000"})
    await topics.publish("t", [delayed, TopicMessage(b"second"), delayed])
    await publish(topics, b"third")
    await publish_delayed(topics, HOUR_MS, *[b"later"] * 50)
    assert waiting() == 52
    for payload in (b"first", b"second", b"third"):
        assert (await work(topics, limit=1), waiting()) == ([payload], 52)
    assert (await work(topics), waiting()) == ([], 52)
    await publish_delayed(topics, HOUR_MS, b"later")
    await topics.seek("t", "g", model.END)
    await node.after(0)
    assert waiting() == 0


@alone
async def test_jobs_that_keep_timing_out_together_drift_apart_within_an_hour(node, topics):
    await queue(topics, *[b"job"] * 4)
    rounds = []
    for _ in range(16):
        assert len(await topics.receive("t", "g", 4)) == 4
        await node.after(30_000)
        rounds.append(sorted(due_in_ms for (due_in_ms,) in listed(topics, "due_in_ms")))
        await node.after(HOUR_MS)
    assert 1000 <= rounds[0][0] < rounds[0][-1] <= 2000, "after an ordinary crash they come back at once"
    assert max(map(max, rounds)) <= HOUR_MS
    gaps_ms = [min(later - earlier for earlier, later in pairwise(delays)) for delays in rounds]
    assert min(gaps_ms[1:]) > 4000
    assert min(gaps_ms[6:]) > 240_000


@alone
async def test_all_failing_jobs_are_retried_in_steps_and_no_others(node, topics):
    await topics.create("t", 2, queue=True)
    await topics.create_group("t", "g")
    await publish(topics, *[b"fails"] * 200)
    await publish(topics, b"fails", b"behind", key=b"k")
    await publish_delayed(topics, DAY_MS, *[b"later"] * 1000)
    await publish_delayed(topics, DAY_MS, *[b"later"] * 1000)
    await work(topics, fails=[b"fails"], delay_ms=HOUR_MS)
    await publish(topics, b"fails", b"fails")
    await work(topics, fails=[b"fails"], delay_ms=HOUR_MS)
    await topics.retry("t", "g", "0/0")
    (running,) = await topics.receive("t", "g")
    assert await topics.retry_all("t", "g") == 202
    await node.after(0)
    assert await work(topics) == [b"fails"] * 202
    assert not await topics.ack("t", "g", [running.id])
    assert await work(topics) == [b"behind"]


@alone
async def test_a_repeated_seek_runs_no_finished_job_again(node, topics):
    await queue(topics, b"stuck", b"done", b"done")
    await work(topics, fails=[b"stuck"])
    await topics.seek("t", "g", 1)
    with pytest.raises(errors.InvalidArgument, match=r"add --replay .* `aspen topic drop t g JOB`"):
        await topics.seek("t", "g", 1)
    await topics.seek("t", "g", 3)  # it is there already, so nothing would run again
    assert await work(topics) == []
    await topics.seek("t", "g", 1, replay=True)
    assert await work(topics) == [b"done"] * 2


@alone
async def test_a_repeated_number_with_other_content_is_refused(node, topics):
    async def send(topic, *payloads, **options):
        return await topics.publish_batch(topic, list(map(TopicMessage, payloads)), b"p", 0, b"me", **options)

    await queue(topics)
    await topics.create("plain")
    for topic in ("t", "plain"):
        await send(topic, b"a", b"b")
    assert (await send("t", b"a", b"b", delay_ms=5)).repeated == 2
    for topic in ("t", "plain"):
        with pytest.raises(errors.Stale, match="different message as number 1"):
            await send(topic, b"a", b"other", b"c")
    assert kept(topics) == [b"a", b"b"]


@alone
async def test_settings_that_a_queue_would_ignore_are_refused(node, topics):
    await queue(topics)
    await topics.create("plain")
    await topics.create_group("plain", "g", mode=model.PARTITIONED)
    for refused, text in (
        (lambda: topics.create("u", queue=True, max_age_ms=1), "cannot have a retention limit"),
        (lambda: topics.configure("t", max_messages=1), "cannot have a retention limit"),
        (lambda: topics.create_group("t", "p", mode=model.PARTITIONED), "cannot be partitioned"),
        (lambda: topics.publish_batch("plain", [TopicMessage(b"")], b"", 0, delay_ms=1), "not a queue"),
        (lambda: topics.drop("plain", "g", "0/0"), "tracks no single jobs"),
        (lambda: topics.retry("t", "g", "17"), "such as 0/17"),
        (lambda: topics.nack("t", "g", [], reason=b"x"), "must be a string"),
    ):
        with pytest.raises(errors.InvalidArgument, match=text):
            await refused()


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (rows.JOB, "should have"),
        (rows.DUE, "never be due"),
        (rows.CHAIN, "of its key"),
        (rows.COPY, "removed"),
    ],
)
def test_the_check_finds_a_lost_row_of_a_job(kind, text):
    @alone
    async def play(node, topics):
        await queue(topics, *[b"fails"] * 20, key=b"k")
        await publish(topics, b"done")
        await work(topics, fails=[b"fails"], delay_ms=2 * DAY_MS)
        await node.after(DAY_MS + HOUR_MS)
        key, _ = next(rows.under(node.store, kind))
        await node.store.txn([], [delete(key)])
        assert any(text in fault for _, fault in check.faults(node.store))

    play()


@alone
async def test_a_late_job_stays_for_a_day_although_others_finish_in_its_hour(node, topics):
    await queue(topics, b"late", b"early")
    await work(topics, fails=[b"late"])
    await node.after(5 * HOUR_MS)
    assert await work(topics) == [b"late"]
    await publish(topics, b"next")
    assert await work(topics) == [b"next"]
    await node.after(DAY_MS - 1)
    assert kept(topics) == [b"late", b"early", b"next"]
