"""What a form has shown, and sent forms. tests/mount/site/test_all_forms.py sends the real ones."""

import pytest
import trio
from starlette.responses import Response
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.features.site.web import sent_forms
from aspenfs.features.site.web.forms import ShownState


def test_a_field_that_was_left_alone_is_not_written_even_if_a_browser_has_changed_its_line_ends():
    form = {"title": "mine", "shown.title": "old", "body": "a\nb", "shown.body": "a\rb"}
    assert ShownState(form).edits(title="old", body="theirs") == {"title": "mine"}
    assert form == {"title": "mine", "shown.title": "old"}


def test_a_refused_form_declares_the_present_text_only_once_its_user_was_told():
    form = {"title": "mine", "shown.title": "old", "body": "mine", "shown.body": "old"}
    assert ShownState(dict(form)).edits(title="mine", body="old") == {"title": "mine", "body": "mine"}
    with pytest.raises(errors.Stale, match="“title” to “theirs”"):
        ShownState(form).edits(title="theirs", body="old")
    assert form == {"title": "mine", "body": "mine", "shown.body": "old"}


def test_an_answer_is_dropped_in_time_without_another_request():
    async def wait():
        sent = sent_forms.SentForms()
        for digest in ("first", "after the sweep has ended"):
            sent.keep(digest, "token", Response("a link"))
            await trio.sleep(sent_forms.KEEP_S - 1)
            assert sent.find(digest).response.body == b"a link"
            await trio.sleep(sent_forms.KEEP_S)
            assert sent.find(digest) is None

    trio.run(wait, clock=MockClock(autojump_threshold=0))


def test_the_answers_are_bounded_and_a_huge_one_evicts_no_other():
    async def fill():
        sent = sent_forms.SentForms()
        sent.keep("first", None, Response("a link"))
        sent.keep("huge", None, Response(bytes(sent_forms.ANSWERS_BYTES_MAX)))
        assert (sent.find("first").response.body, sent.find("huge").response) == (b"a link", None)
        large = Response(bytes(sent_forms.ANSWER_BYTES_MAX // 2))
        for number in range(100):
            sent.keep(str(number), None, large)
        kept_count = sum(sent.find(str(number)) is not None for number in range(100))
        assert 0 < kept_count * len(large.body) <= sent_forms.ANSWERS_BYTES_MAX

    trio.run(fill)


def test_the_cookie_has_only_the_last_digests():
    cookie = "damaged"
    digests = [sent_forms.form_digest("/", b"%d" % number) for number in range(200)]
    for digest in digests:
        cookie = sent_forms.cookie_with(digest, cookie)
    assert sent_forms.digests_in(cookie) == digests[:-17:-1]
