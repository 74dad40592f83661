"""`aspen audit` on the files of a trail, without a daemon. With one: tests/mount/secrets/test_commands.py."""

import tracemalloc
from pathlib import Path
from types import SimpleNamespace

import pytest

from aspenfs.console.output import EXIT_INTERRUPTED
from aspenfs.features.access.cli import audit
from aspenfs.features.access.core.audit.chain import ChainLink
from tests.support.control.calling import REFUSED, Aspen


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    """Two files of three records each."""
    (tmp_path / "audit").mkdir()
    link, paths = ChainLink(), [tmp_path / f"audit/{first:016d}.jsonl" for first in (1, 4)]
    for path in paths:
        first, link = link.begin_file("noon")
        second, link = link.add('"uid":33')
        third, link = link.add('"uid":0')
        path.write_bytes(first + second + third)
    return paths


@pytest.mark.parametrize("count", [0, 2, 4, 9])
def test_tail_prints_the_newest_records_of_all_files(tmp_path: Path, files: list[Path], count: int) -> None:
    lines = "".join(file.read_text() for file in files).splitlines()
    assert Aspen(tmp_path)(f"audit tail -n {count}").splitlines() == lines[max(0, 6 - count) :]


@pytest.mark.parametrize("written_bytes", [0, 20])
def test_tail_follows_from_an_unfinished_record_into_the_next_file(
    tmp_path: Path, files: list[Path], written_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = files[1].read_text()
    files[1].write_text(text[:written_bytes])
    writes = [(files[1], text), (files[1].with_stem(f"{7:016d}"), "next\n")]

    def write_meanwhile(_: float) -> None:
        if not writes:
            raise KeyboardInterrupt
        Path.write_text(*writes.pop(0))

    monkeypatch.setattr(audit, "time", SimpleNamespace(sleep=write_meanwhile))
    assert Aspen(tmp_path)("audit tail -f -n 3", EXIT_INTERRUPTED) == f"{files[0].read_text()}{text}next\n"


def test_verify_holds_only_a_part_of_an_endless_line_in_memory(tmp_path: Path, files: list[Path]) -> None:
    aspen, zeros, size = Aspen(tmp_path), tmp_path / "zeros", 64 << 20
    with zeros.open("wb") as opened:
        opened.seek(size)
        opened.write(b"\n" + files[0].read_bytes())
    tracemalloc.start()
    try:
        printed = aspen(f"audit verify {zeros}", REFUSED)
        assert tracemalloc.get_traced_memory()[1] < size / 2
    finally:
        tracemalloc.stop()
    assert printed == f"{zeros}:1: not a valid record: the line was changed or cut\n"


def test_verify_names_the_line_of_a_changed_record(tmp_path: Path, files: list[Path]) -> None:
    aspen = Aspen(tmp_path)
    assert aspen(f"audit verify {files[1]}") == "3 records: none was changed, none is missing\n"
    assert "no daemon answers" in aspen("audit verify")
    files[1].write_text(files[1].read_text().replace('"uid":33', '"uid":34'))
    assert f"{files[1]}:2: record 5 was changed" in aspen("audit verify", REFUSED)
    files[1].write_text("rubbish\n" * 103)
    assert aspen(f"audit verify {files[1]}", REFUSED).splitlines()[100:] == ["and 3 more"]
    for file in files:
        file.unlink()
    assert "there is no audit trail" in aspen("audit verify", REFUSED)


def test_verify_takes_a_collectors_files_and_finds_each_removed_record(
    tmp_path: Path,
) -> None:
    aspen, older, newer = Aspen(tmp_path), tmp_path / "audit.log.1", tmp_path / "audit.log"
    links = {'"details":{"a":1,"trail":"admin"}': ChainLink(7, b"x" * 32), '"trail":"admin"': ChainLink(2)}
    lines = []
    for fields in [*links] * 4:
        line, links[fields] = links[fields].add(fields)
        lines.append(line)

    def verify(kept: list[bytes], code: int) -> str:
        older.write_bytes(b"".join(kept[:3]))
        newer.write_bytes(b"".join(kept[3:]))
        return aspen(f"audit verify {older} {newer}", code)

    printed = verify(lines, 0)
    assert "8 records: none was changed, none is missing" in printed
    assert "trail secrets begins here with record 8" in printed
    for at, name in ((2, "secrets: record 9"), (3, "admin: record 4"), (4, "secrets: record 10")):
        assert f"trail {name} is missing" in verify(lines[:at] + lines[at + 1 :], REFUSED)
    changed = lines[6].replace(b'"a":1', b'"a":2')
    assert f"{newer}:4: trail secrets: record 11 was changed" in verify([*lines[:6], changed], REFUSED)


def test_verify_misses_the_beginning_of_a_trails_own_file(tmp_path: Path, files: list[Path]) -> None:
    files[1].write_text(files[1].read_text().partition("\n")[2])
    assert "the beginning of the file is missing" in Aspen(tmp_path)(f"audit verify {files[1]}", REFUSED)
