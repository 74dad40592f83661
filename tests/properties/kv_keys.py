"""Random keys that are hard to show as paths."""

from hypothesis import strategies as st

from aspenfs.limits import KEY_BYTES_MAX

# Runs of one byte make the long components; the alphabet is what the escapes are about.
pieces = st.one_of(
    st.sampled_from([b"/", b"//", b".", b"..", b"%", b"%%", b"%25", b"%value", b"%+", b"\0", b"\xff", b"a"]),
    st.binary(max_size=8),
    st.builds(
        lambda byte, count: byte * count, st.sampled_from([b"a", b"%", b"\0", b"."]), st.integers(240, 520)
    ),
)
keys = (
    st.lists(pieces, min_size=1, max_size=6).map(b"".join).filter(bool).map(lambda key: key[:KEY_BYTES_MAX])
)
