"""The order of a stream's responses, with a daemon whose answers come at chosen points."""

import asyncio
from contextlib import aclosing

import pytest

from aspenfs.features.etcd.core.messages import pb
from aspenfs.features.etcd.service.watches import watch


class Link:
    """Is at revision 10 when the watches begin, and at 11 when progress is requested. The key `busy` changes
    at 12, while that request waits for the other watch.
    """

    def __init__(self):
        self.receivers = {}

    def header(self, revision):
        return pb.ResponseHeader(revision=revision)

    async def refresh_view(self):
        return {"revision": 11}

    def start_watch(self, method, params, receive):
        is_resumed = params["start"] in self.receivers
        self.receivers[params["start"]] = receive
        receive({"item": 10})
        if is_resumed and params["from_revision"] <= 12:
            self.change()
        return lambda: None

    def change(self):
        row = [b"busy", b"", None, 12, 12, 1, 0]
        self.receivers[b"busy"]({"item": {"revision": 12, "events": [(row, [])], "last": True}})

    async def call(self, method, params):
        if params["start"] == b"quiet":
            self.change()
        return 11


async def revisions(count, *watches):
    async def requests():
        for one in {"key": b"busy"}, {"key": b"quiet"}, *watches:
            yield pb.WatchRequest(create_request=one)
        yield pb.WatchRequest(progress_request={})

    async with asyncio.timeout(60), aclosing(watch(Link(), requests())) as responses:
        return [(await anext(responses)).header.revision for _ in range(count)]


def test_a_later_event_waits_for_the_report_of_progress():
    assert asyncio.run(revisions(4)) == [10, 10, 11, 12]


def test_no_progress_is_reported_below_the_start_of_a_watch():
    assert asyncio.run(revisions(4, {"key": b"ahead", "start_revision": 20})) == [10, 10, 10, 12]


@pytest.mark.parametrize(
    ("notify", "period_s", "expected"), [(True, 0, 12), (True, 3600, 10), (False, 0, 10)]
)
def test_a_watch_whose_filter_drops_all_events_is_quiet(monkeypatch, notify, period_s, expected):
    monkeypatch.setattr(f"{watch.__module__}.CONTROL_PROGRESS_SECONDS", period_s)
    link, filters = Link(), [pb.FilterType.NOPUT]

    async def requests():
        yield pb.WatchRequest(create_request={"key": b"busy", "filters": filters, "progress_notify": notify})
        link.change()
        yield pb.WatchRequest(create_request={"key": b"quiet"})

    async def main():
        async with asyncio.timeout(60), aclosing(watch(link, requests())) as responses:
            return [(await anext(responses)).header.revision for _ in range(2)]

    assert asyncio.run(main()) == [10, expected]
