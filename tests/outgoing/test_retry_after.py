import time

from aspenfs.outgoing.retry_after import retry_after_s


def test_retry_after_is_seconds_or_a_date() -> None:
    given = ("120", "Thu, 01 Jan 1970 00:02:00 GMT", "Thu Jan  1 00:00:01 1970", "-1", "soon", "")
    assert [retry_after_s(one, 20) for one in given] == [120, 100, 0, 0, 0, 0]


def test_a_date_without_a_zone_is_in_utc(monkeypatch):
    with monkeypatch.context() as patched:
        patched.setenv("TZ", "EST5")
        time.tzset()
        seconds = retry_after_s("Thu Jan  1 00:02:00 1970", 20)
    time.tzset()
    assert seconds == 100
