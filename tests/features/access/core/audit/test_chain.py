"""The chain of audit records: every change of it is found."""

from collections.abc import Sequence

from hypothesis import given
from hypothesis import strategies as st

from aspenfs.features.access.core.audit.chain import ChainLink, ChainVerifier, read_link

TIME = "2026-01-01T00:00:00Z"


def make(*counts: int, start: ChainLink | None = None) -> tuple[list[list[bytes]], ChainLink]:
    """Files with so many records behind their first line; the end of their chain."""
    link, made = start or ChainLink(), []
    for count in counts:
        line, link = link.begin_file(TIME)
        lines = [line]
        for number in range(count):
            line, link = link.add(f'"time":"{TIME}","uid":{number},"path":"x"')
            lines.append(line)
        made.append(lines)
    return made, link


def findings(files: Sequence[Sequence[bytes]], *heads: ChainLink) -> list[str]:
    verifier = ChainVerifier(heads)
    found = [text for lines in files for _, text in verifier.read(lines)]
    return found + [text for _, text in verifier.end()]


def test_what_was_written_is_whole_in_any_number_of_files() -> None:
    files, end = make(3, 0, 2)
    assert end.record == 8
    assert findings(files, end) == []
    assert findings(files[1:], end) == []
    assert findings(files[2:]) == []
    assert read_link(files[-1][-1]) == end


@given(st.integers(0), st.integers(1, 255))
def test_any_changed_byte_is_found(at: int, change: int) -> None:
    files, end = make(4)
    text = bytearray(b"".join(files[0]))
    text[at % len(text)] ^= change
    assert findings([bytes(text).splitlines(keepends=True)], end)


def test_missing_records_are_named() -> None:
    files, end = make(4, 3)
    assert findings([files[0][:2] + files[0][4:], files[1]], end) == ["records 3 to 4 are missing"]
    assert findings([files[0][:-1], files[1]], end) == ["record 5 is missing"]
    assert findings([files[0], files[1][:-2]], end) == ["the end is missing: records 8 to 9 are not there"]
    assert findings([files[0]], end) == ["the end is missing: records 6 to 9 are not there"]
    assert findings([files[0], files[1][1:]]) == [
        "the beginning of the file is missing",
        "record 6 is missing",
    ]


def test_records_that_come_twice_or_in_another_order_are_found() -> None:
    (lines,), end = make(5)
    assert "record 3 comes after record 3" in findings([[*lines[:3], lines[2], *lines[3:]]], end)
    assert "record 3 comes after record 4" in findings([[*lines[:2], lines[3], lines[2], *lines[4:]]], end)


def test_a_trail_that_somebody_made_anew_is_not_the_one_that_the_cluster_knows() -> None:
    (lines,), _ = make(5)
    (others,), _ = make(5, start=ChainLink(0, b"x" * 32))
    assert findings([others]) == []
    assert read_link(lines[3]) != read_link(others[3])
    known = read_link(lines[3])
    assert known is not None
    [found] = findings([others], known)
    assert "record 4 is not the one that the cluster knows" in found


def test_after_a_lost_end_the_gap_stays_to_be_seen() -> None:
    """The node goes on behind the last record that the cluster knows of."""
    files, end = make(5)
    later, _ = make(2, start=end)
    assert findings([files[0][:3], later[0]]) == ["records 4 to 6 are missing"]


@given(st.lists(st.binary(max_size=80), max_size=5))
def test_any_bytes_are_refused_and_not_stumbled_over(lines: list[bytes]) -> None:
    assert len(findings([lines])) == len(lines)


def test_text_of_users_cannot_look_like_a_record() -> None:
    line, link = ChainLink().add('"command":"\\",\\"chain\\":\\"00\\"}\\n"')
    assert read_link(line) == link
