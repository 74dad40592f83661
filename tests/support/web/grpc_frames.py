"""The bytes of a gRPC client, frame by frame, for what no library would send."""

import hpack
from hyperframe.frame import DataFrame, Frame, HeadersFrame, SettingsFrame

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
START = PREFACE + SettingsFrame().serialize() + SettingsFrame(flags=["ACK"]).serialize()
_FRAME_BYTES_MAX = 16_384


def header_block(path, extra=()):
    """Returns a call's headers. They refer to no earlier block, so any connection can send them."""
    fields = {":method": "POST", ":scheme": "https", ":path": path, ":authority": "node", "te": "trailers"}
    fields |= {"content-type": "application/grpc", **dict(extra)}
    return hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*pair) for pair in fields.items()])


def headers(stream, block):
    return HeadersFrame(stream, block, flags=["END_HEADERS"]).serialize()


def message(payload, *, is_compressed=False):
    return bytes([is_compressed]) + len(payload).to_bytes(4) + payload


def data(stream, body, *, is_last=True):
    starts = range(0, len(body), _FRAME_BYTES_MAX)
    frames = [DataFrame(stream, body[start : start + _FRAME_BYTES_MAX]) for start in starts]
    if is_last:
        frames.append(DataFrame(stream, flags=["END_STREAM"]))
    return b"".join(frame.serialize() for frame in frames)


def parse(received):
    """Returns the frames of a server's bytes. Each of headers has them as a dictionary in `fields`."""
    decoder, frames, rest = hpack.Decoder(), [], memoryview(bytes(received))
    while rest:
        frame, size = Frame.parse_frame_header(rest[:9])
        frame.parse_body(rest[9 : 9 + size])
        if isinstance(frame, HeadersFrame):
            frame.fields = dict(decoder.decode(frame.data))
        frames.append(frame)
        rest = rest[9 + size :]
    return frames
