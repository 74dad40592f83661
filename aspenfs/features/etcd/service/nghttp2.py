"""The server's side of an HTTP/2 connection, without I/O: a binding of the system's libnghttp2.

The library parses all that a client sends, keeps the windows of flow control, and has the limits on floods of
pings, settings, resets and continuations. It asks for a response's bytes when it may send them. This file has
all use of ctypes, and nothing of gRPC.
"""

import ctypes
from collections import OrderedDict
from collections.abc import Callable, Mapping
from ctypes import (
    CFUNCTYPE,
    POINTER,
    byref,
    c_char_p,
    c_int,
    c_int32,
    c_size_t,
    c_ssize_t,
    c_uint8,
    c_uint32,
    c_uint64,
    c_void_p,
    py_object,
)
from functools import cache
from types import SimpleNamespace
from typing import Any, Final, Protocol

from aspenfs import errors

LIBRARY: Final = "libnghttp2.so.14"
_PACKAGE: Final = "the package libnghttp2-14 (outside Debian and Ubuntu: libnghttp2)"

# From RFC 9113: the types of frames and their flags (§6), settings (§6.5.2), and the codes of errors (§7).
_DATA: Final = 0
_HEADERS: Final = 1
_PING: Final = 6
_GOAWAY: Final = 7
_END_STREAM: Final = 1
_ACK: Final = 1
_MAX_CONCURRENT_STREAMS: Final = 3
_INITIAL_WINDOW_SIZE: Final = 4
_MAX_HEADER_LIST_SIZE: Final = 6
_FIELD_BYTES: Final = 32  # that each header counts in that size, beside its name and value
_NO_ERROR: Final = 0
_PROTOCOL_ERROR: Final = 1
_ENHANCE_YOUR_CALM: Final = 11  # gRPC's clients report it as RESOURCE_EXHAUSTED

# From nghttp2.h: what a callback may return, and the flags of a body's last bytes.
_ERR_DEFERRED: Final = -508
_ERR_TEMPORAL_CALLBACK_FAILURE: Final = -521
_ERR_CALLBACK_FAILURE: Final = -902
_DATA_FLAG_EOF: Final = 1
_DATA_FLAG_NO_END_STREAM: Final = 2

# The default of 1,000 resets at once would end the connection of a client whose calls expire in an election.
_RESETS_AT_ONCE: Final = 32_768
_RESETS_PER_S: Final = 1_000
_CONTINUATIONS_MAX: Final = 8  # of one block of headers
# From version 1.71 on, the library ends a connection that has over 5,000 frames queued. There may be more
# calls than that, so their responses wait outside it while it has this many.
_QUEUED_FRAMES_MAX: Final = 1_000

# Each function without the prefix `nghttp2_`, with the types of its result and of its arguments.
_FUNCTIONS: Final[Mapping[str, tuple[Any, ...]]] = {
    "option_new": (c_int, c_void_p),
    "option_set_max_continuations": (None, c_void_p, c_size_t),
    "option_set_no_auto_window_update": (None, c_void_p, c_int),
    "option_set_no_closed_streams": (None, c_void_p, c_int),
    "option_set_no_http_messaging": (None, c_void_p, c_int),
    "option_set_stream_reset_rate_limit": (None, c_void_p, c_uint64, c_uint64),
    "session_callbacks_new": (c_int, c_void_p),
    "session_callbacks_set_on_begin_headers_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_data_chunk_recv_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_frame_recv_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_frame_send_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_header_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_stream_close_callback": (None, c_void_p, c_void_p),
    "session_consume_connection": (c_int, c_void_p, c_size_t),
    "session_consume_stream": (c_int, c_void_p, c_int32, c_size_t),
    "session_del": (None, c_void_p),
    "session_get_outbound_queue_size": (c_size_t, c_void_p),
    "session_get_stream_remote_close": (c_int, c_void_p, c_int32),
    "session_mem_recv": (c_ssize_t, c_void_p, c_char_p, c_size_t),
    "session_mem_send": (c_ssize_t, c_void_p, c_void_p),
    "session_resume_data": (c_int, c_void_p, c_int32),
    "session_server_new2": (c_int, c_void_p, c_void_p, py_object, c_void_p),
    "session_set_local_window_size": (c_int, c_void_p, c_uint8, c_int32, c_int32),
    "session_want_read": (c_int, c_void_p),
    "session_want_write": (c_int, c_void_p),
    "submit_goaway": (c_int, c_void_p, c_uint8, c_int32, c_uint32, c_void_p, c_size_t),
    "submit_ping": (c_int, c_void_p, c_uint8, c_void_p),
    "submit_response": (c_int, c_void_p, c_int32, c_void_p, c_size_t, c_void_p),
    "submit_rst_stream": (c_int, c_void_p, c_uint8, c_int32, c_uint32),
    "submit_settings": (c_int, c_void_p, c_uint8, c_void_p, c_size_t),
    "submit_shutdown_notice": (c_int, c_void_p),
    "submit_trailer": (c_int, c_void_p, c_int32, c_void_p, c_size_t),
}


class _Frame(ctypes.Structure):
    """`nghttp2_frame_hd`, with which each kind of frame begins."""

    _fields_ = (("length", c_size_t), ("stream_id", c_int32), ("type", c_uint8), ("flags", c_uint8))


class _Field(ctypes.Structure):
    """`nghttp2_nv`."""

    _fields_ = (
        ("name", c_char_p),
        ("value", c_char_p),
        ("name_size", c_size_t),
        ("value_size", c_size_t),
        ("flags", c_uint8),
    )


class _Setting(ctypes.Structure):
    """`nghttp2_settings_entry`."""

    _fields_ = (("id", c_int32), ("value", c_uint32))


class _Provider(ctypes.Structure):
    """`nghttp2_data_provider`."""

    _fields_ = (("source", c_void_p), ("read", c_void_p))


type Fields = ctypes.Array[_Field]


class Stream(Protocol):
    """One request with its response.

    Its methods run inside the library, so they must not call the session's `receive`, `output` or `close`.
    """

    def on_data(self, data: bytes) -> None: ...

    def on_end(self) -> None:
        """Notes that the request is complete."""

    def on_close(self) -> None:
        """Notes that the stream has ended in both directions, or was reset. No other call follows."""

    def take(self, size: int) -> tuple[bytes, Fields | None]:
        """Returns up to `size` bytes of the response. With its last ones come the trailers, maybe empty."""


def fields(headers: Mapping[bytes, bytes]) -> Fields:
    """Returns headers or trailers in the library's form. The result can be sent many times."""
    entries = [_Field(name, value, len(name), len(value)) for name, value in headers.items()]
    return (_Field * len(entries))(*entries)


def check_library() -> None:
    """Raises Unavailable, with the package to install, unless the library has all that is used.

    Distributions add the limits on resets and continuations to old versions, so only the symbols show them.
    """
    try:
        library = ctypes.CDLL(LIBRARY)
    except OSError as error:
        raise errors.Unavailable(f"etcd's API needs {_PACKAGE}; install it: {error}") from None
    missing = [name for name in _FUNCTIONS if not hasattr(library, f"nghttp2_{name}")]
    # While it is loaded, the next check would not see a newer file.
    ctypes.CDLL(None).dlclose(c_void_p(library._handle))  # noqa: SLF001 – ctypes documents it
    if missing:
        raise errors.Unavailable(
            f"etcd's API needs the security updates of {_PACKAGE}; upgrade it: {LIBRARY} lacks "
            f"nghttp2_{missing[0]}"
        )


@cache
def _load() -> SimpleNamespace:
    """Returns the functions of `_FUNCTIONS`, and the `callbacks` and `options` that all sessions share."""
    file = ctypes.PyDLL(LIBRARY)  # no call blocks, so each keeps the interpreter's lock
    library = SimpleNamespace(callbacks=c_void_p(), options=c_void_p())
    for name, (result, *arguments) in _FUNCTIONS.items():
        function = file[f"nghttp2_{name}"]
        function.restype = result
        function.argtypes = arguments
        setattr(library, name, function)

    callbacks = library.callbacks
    _require(library.session_callbacks_new(byref(callbacks)))
    library.session_callbacks_set_on_begin_headers_callback(callbacks, _CALLBACKS.on_begin_headers)
    library.session_callbacks_set_on_header_callback(callbacks, _CALLBACKS.on_header)
    library.session_callbacks_set_on_data_chunk_recv_callback(callbacks, _CALLBACKS.on_data)
    library.session_callbacks_set_on_frame_recv_callback(callbacks, _CALLBACKS.on_frame)
    library.session_callbacks_set_on_frame_send_callback(callbacks, _CALLBACKS.on_sent_frame)
    library.session_callbacks_set_on_stream_close_callback(callbacks, _CALLBACKS.on_close)

    options = library.options
    _require(library.option_new(byref(options)))
    library.option_set_no_auto_window_update(options, 1)
    library.option_set_no_closed_streams(options, 1)
    # HTTP's rules for headers would refuse etcd's Go client 3.5.0, whose `:authority` is no host.
    library.option_set_no_http_messaging(options, 1)
    library.option_set_stream_reset_rate_limit(options, _RESETS_AT_ONCE, _RESETS_PER_S)
    library.option_set_max_continuations(options, _CONTINUATIONS_MAX)
    return library


def _require(result: int) -> None:
    """Checks the result of a function that fails only if it cannot allocate memory."""
    if result:
        raise MemoryError(f"libnghttp2 has returned {result}")


class Http2Session[S: Stream]:
    """One connection. `close` must end it, and no method may be called after that.

    `open_stream` gets the id and the headers of each request. A stream may be sent `window_bytes` that it has
    not `consumed`. One whose headers exceed `header_bytes_max` is reset.
    """

    def __init__(
        self,
        open_stream: Callable[[int, Mapping[bytes, bytes]], S],
        *,
        streams_max: int,
        window_bytes: int,
        header_bytes_max: int,
    ) -> None:
        self._library = library = _load()
        self._open_stream = open_stream
        self._header_bytes_max = header_bytes_max
        self.streams: dict[int, S] = {}  # by their ids, from their last header until they are closed
        self.is_refusing = False  # it opens no further stream
        self._last_stream_id = 0  # of those that it has opened
        self._is_end_announced = False
        # The headers of a stream's response and whether it has a body, from `respond` until they are queued.
        self._responses: OrderedDict[int, tuple[Fields, bool]] = OrderedDict()
        self._headers: dict[bytes, bytes] = {}  # of the block that is being parsed; blocks never overlap
        self._header_bytes = 0
        self._failure: BaseException | None = None  # of a callback
        self._handle = c_void_p()
        _require(library.session_server_new2(byref(self._handle), library.callbacks, self, library.options))
        settings = (_Setting * 3)(
            _Setting(_MAX_CONCURRENT_STREAMS, streams_max),
            _Setting(_INITIAL_WINDOW_SIZE, window_bytes),
            _Setting(_MAX_HEADER_LIST_SIZE, header_bytes_max),
        )
        _require(library.submit_settings(self._handle, 0, settings, len(settings)))
        _require(library.session_set_local_window_size(self._handle, 0, 0, window_bytes))

    def receive(self, data: bytes) -> None:
        """Parses a client's bytes. Raises ConnectionError if the connection must end at once.

        It also raises what a stream's method has raised. After any error, only `close` may be called.
        """
        if self._library.session_mem_recv(self._handle, data, len(data)) < 0:
            raise self._failure or ConnectionAbortedError

    def output(self, size: int) -> bytes:
        """Returns the bytes to send, up to the frame that reaches `size`. Raises like `receive`."""
        frames = []
        start = c_void_p()
        self._queue_responses()
        while size > 0 and (count := self._library.session_mem_send(self._handle, byref(start))):
            if count < 0:
                raise self._failure or ConnectionAbortedError
            frames.append(ctypes.string_at(start, count))
            size -= count
            self._queue_responses()
        return b"".join(frames)

    def _queue_responses(self) -> None:
        library = self._library
        while self._responses and library.session_get_outbound_queue_size(self._handle) < _QUEUED_FRAMES_MAX:
            stream_id, (headers, has_body) = self._responses.popitem(last=False)
            provider = _PROVIDER if has_body else None
            _require(library.submit_response(self._handle, stream_id, headers, len(headers), provider))

    def announce_end(self) -> None:
        """Sends a GOAWAY that still allows the requests in flight (RFC 9113 §6.8), and then a ping.

        The client opens no stream after its answer to that ping, upon which `refuse_streams` is called.
        """
        self._is_end_announced = True
        _require(self._library.submit_shutdown_notice(self._handle))

    def refuse_streams(self) -> None:
        """Sends the last GOAWAY. It tells the client which requests were not begun, and can be repeated."""
        if not self.is_refusing:
            self.is_refusing = True
            _require(self._library.submit_goaway(self._handle, 0, self._last_stream_id, _NO_ERROR, None, 0))

    @property
    def is_over(self) -> bool:
        """Whether a GOAWAY has ended the connection, and nothing is left to send."""
        library = self._library
        return not (library.session_want_read(self._handle) or library.session_want_write(self._handle))

    def respond(self, stream_id: int, headers: Fields, *, has_body: bool) -> None:
        """Begins a stream's one response. Its body and trailers come from the stream's `take`."""
        self._responses[stream_id] = headers, has_body

    def resume(self, stream_id: int) -> None:
        """Notes that a stream has more for `take`."""
        # This fails if the library does not wait for the stream, and then it asks again anyway.
        self._library.session_resume_data(self._handle, stream_id)

    def consumed(self, stream_id: int, size: int) -> None:
        """Lets the client send `size` more bytes. It learns of that once they add up to half the window."""
        _require(self._library.session_consume_stream(self._handle, stream_id, size))

    def close(self) -> None:
        """Closes all streams, and frees the session."""
        self._library.session_del(self._handle)
        del self._handle  # so that a later call raises, and does not use freed memory
        while self.streams:
            self.streams.popitem()[1].on_close()

    # --- the library's callbacks ---

    def _on_begin_headers(self, frame: int) -> int:
        self._headers = {}
        self._header_bytes = 0
        return 0

    def _on_header(
        self, frame: int, name: bytes, name_size: int, value: bytes, value_size: int, flags: int
    ) -> int:
        """Takes one header. The library ends its name and its value with a NUL."""
        self._header_bytes += name_size + value_size + _FIELD_BYTES
        if self._header_bytes > self._header_bytes_max:
            self._reset(_Frame.from_address(frame).stream_id, _ENHANCE_YOUR_CALM)
            return _ERR_TEMPORAL_CALLBACK_FAILURE  # the library skips the rest of the block
        if len(name) != name_size or len(value) != value_size:  # ctypes has cut it at an earlier NUL
            self._reset(_Frame.from_address(frame).stream_id, _PROTOCOL_ERROR)
            return _ERR_TEMPORAL_CALLBACK_FAILURE
        self._headers[name] = value
        return 0

    def _on_data(self, flags: int, stream_id: int, data: int, size: int) -> int:
        if stream := self.streams.get(stream_id):
            stream.on_data(ctypes.string_at(data, size))
        # Only the windows of streams hold a client back, so that one stream cannot block the others.
        _require(self._library.session_consume_connection(self._handle, size))
        return 0

    def _on_frame(self, address: int) -> int:
        frame = _Frame.from_address(address)
        if frame.type == _PING and frame.flags & _ACK and self._is_end_announced:
            self.refuse_streams()
        if frame.type not in (_DATA, _HEADERS):
            return 0
        stream = self.streams.get(frame.stream_id)
        is_new = stream is None and frame.type == _HEADERS  # a stream's later headers are ignored
        # The library accepts streams until the last GOAWAY has left, and their client will repeat those.
        if is_new and not self.is_refusing:
            stream = self.streams[frame.stream_id] = self._open_stream(frame.stream_id, self._headers)
            self._last_stream_id = frame.stream_id
        if stream is not None and frame.flags & _END_STREAM:
            stream.on_end()
        return 0

    def _on_sent_frame(self, address: int) -> int:
        frame = _Frame.from_address(address)
        if frame.type == _GOAWAY and self._is_end_announced and not self.is_refusing:
            _require(self._library.submit_ping(self._handle, 0, None))  # any earlier, it would overtake this
        # A stream whose response has ended before its request is closed (RFC 9113 §8.1).
        ends_response = frame.type in (_DATA, _HEADERS) and frame.flags & _END_STREAM
        if ends_response and not self._library.session_get_stream_remote_close(self._handle, frame.stream_id):
            self._reset(frame.stream_id, _NO_ERROR)
        return 0

    def _on_close(self, stream_id: int, code: int) -> int:
        self._responses.pop(stream_id, None)
        if stream := self.streams.pop(stream_id, None):
            stream.on_close()
        return 0

    def _on_read(self, stream_id: int, buffer: int, size: int, flags: Any, source: int) -> int:
        data, trailers = self.streams[stream_id].take(size)
        assert len(data) <= size
        ctypes.memmove(buffer, data, len(data))
        if trailers is None:
            return len(data) or _ERR_DEFERRED
        flags[0] = _DATA_FLAG_EOF
        if len(trailers):
            flags[0] |= _DATA_FLAG_NO_END_STREAM
            _require(self._library.submit_trailer(self._handle, stream_id, trailers, len(trailers)))
        return len(data)

    def _reset(self, stream_id: int, code: int) -> None:
        _require(self._library.submit_rst_stream(self._handle, 0, stream_id, code))

    @classmethod
    def make_callbacks(cls) -> SimpleNamespace:
        """Returns the methods above as C functions, which must outlive all sessions.

        The library passes its own session first and ours last. The types are those of the arguments between.
        """

        def wrap(method: Callable[..., int], result: Any, *arguments: Any) -> Any:
            def call(handle: int, *values: Any) -> int:
                session = values[-1]
                try:
                    return method(session, *values[:-1])
                except BaseException as error:  # ctypes would print it, and return an undefined number
                    session._failure = error  # noqa: SLF001 – it is of this class
                    return _ERR_CALLBACK_FAILURE

            return CFUNCTYPE(result, c_void_p, *arguments, py_object)(call)

        return SimpleNamespace(
            on_begin_headers=wrap(cls._on_begin_headers, c_int, c_void_p),
            on_header=wrap(cls._on_header, c_int, c_void_p, c_char_p, c_size_t, c_char_p, c_size_t, c_uint8),
            on_data=wrap(cls._on_data, c_int, c_uint8, c_int32, c_void_p, c_size_t),
            on_frame=wrap(cls._on_frame, c_int, c_void_p),
            on_sent_frame=wrap(cls._on_sent_frame, c_int, c_void_p),
            on_close=wrap(cls._on_close, c_int, c_int32, c_uint32),
            on_read=wrap(cls._on_read, c_ssize_t, c_int32, c_void_p, c_size_t, POINTER(c_uint32), c_void_p),
        )


_CALLBACKS: Final = Http2Session.make_callbacks()
_PROVIDER: Final = ctypes.pointer(_Provider(None, ctypes.cast(_CALLBACKS.on_read, c_void_p)))
