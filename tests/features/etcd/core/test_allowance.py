"""How much of an HTTP/2 connection passes before it has shown a token."""

import pytest

from aspenfs.features.etcd.core.allowance import ANONYMOUS_BYTES_MAX, ANONYMOUS_CALLS_MAX, Http2Allowance

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def frame(kind, payload):
    return len(payload).to_bytes(3) + bytes([kind]) + bytes(5) + payload


def passed(data, step):
    allowance, count = Http2Allowance(), 0
    while count < len(data):
        piece = data[count : count + step]
        count += (taken := allowance.take(piece))
        if taken < len(piece):
            break
    return count


@pytest.mark.parametrize("step", [1, 7, 10**6])
def test_calls_and_bytes_are_counted_however_they_arrive(step):
    call = frame(1, b"head") + frame(0, frame(1, b"only looks like a call"))
    allowed = PREFACE + call * ANONYMOUS_CALLS_MAX
    assert len(allowed) <= passed(allowed + call, step) < len(allowed) + 9  # never the next frame's header
    assert passed(PREFACE + frame(0, bytes(100_000)), step) == ANONYMOUS_BYTES_MAX


@pytest.mark.parametrize("step", [1, 7, 10**6])
def test_each_extension_allows_one_more_call(step):
    call = frame(1, bytes(1000)) + frame(0, b"")
    data, allowance, count = PREFACE + 100 * call, Http2Allowance(), 0
    for extension_count in range(50):
        while taken := allowance.take(data[count : count + step]):
            count += taken
        assert (count - len(PREFACE)) // len(call) == ANONYMOUS_CALLS_MAX + extension_count
        allowance.extend()
