"""The page of mount options: mount.aspen(8), translated from the macros of man(7) that it uses."""

import re
from collections.abc import Iterator
from importlib.resources import files
from itertools import cycle

from tools.reference_pages.markdown import escaped, prose, table, verbatim

_LEFT_OUT = ("NAME", "QUOTAS AND THE TRASH", "SNAPSHOTS", "SEE ALSO")
_TITLES = {"OPTIONS": "Command-line flags", "SYSTEMD": "systemd", "HTTP AND PROXIES": "HTTP and proxies"}
_ESCAPES = {"-": "-", "&": "", "e": "\\", " ": " ", "(aq": "'", "(dq": '"'}


def blocks() -> Iterator[str]:
    yield "# mount.aspen and its options"
    yield prose("""This page follows `man mount.aspen`. Give the [mount options](#mount-options) to
        `mount -t aspen -o`, in `/etc/fstab`, or to `aspen restart -o`.""")
    source = files("aspenfs").joinpath("system/mount.aspen.8").read_text(encoding="utf-8")
    for section in re.sub(r"\n\.(RS|RE|IP|br)(?=\n)", "", source).split("\n.SH ")[1:]:
        title, _, body = section.partition("\n")
        if title not in _LEFT_OUT:
            yield f"## {_heading(title)}"
            for paragraph in body.split("\n.PP\n"):
                yield from _paragraph(paragraph, is_usage=title == "SYNOPSIS")


def _heading(title: str) -> str:
    return _TITLES.get(title, title.capitalize())


def _link(reference: re.Match[str]) -> str:
    """Turns a reference to a section, such as "see POLLING", into a link."""
    heading = _heading(reference[2])
    return f"{reference[1]} [{heading}](#{heading.lower().replace(' ', '-')})"


def _paragraph(source: str, *, is_usage: bool) -> Iterator[str]:
    lines, *items = (part.splitlines() for part in source.split(".TP\n"))
    if lines[:1] == [".nf"]:
        end = lines.index(".fi")
        yield verbatim(map(_unescaped, lines[1:end]))
        lines = lines[end + 1 :]
    yield _code(lines) if is_usage else prose(_text(lines))
    yield table(
        ("name", "meaning"), ((_code(one[:1]).replace(", ", "`, `"), _text(one[1:])) for one in items)
    )


def _code(lines: list[str]) -> str:
    return "`" + " ".join(map(_line, lines)).replace("`", "") + "`"


def _text(lines: list[str]) -> str:
    text = escaped(re.sub(r"`(\(\d\))", r"\1`", " ".join(map(_line, lines))))
    return re.sub(r"\b(see|Read) ([A-Z]{2,}(?: [A-Z]+)*)\b", _link, text)


def _line(line: str) -> str:
    """Returns the text of a line, with its bold and italic parts as code."""
    if line.startswith("."):
        fonts, _, rest = line[1:].partition(" ")
        if not re.fullmatch("[BIR]{1,2}", fonts):
            raise ValueError(f"mount.aspen.8 has a macro that is not translated here: {line}")
        words = [quoted or bare for quoted, bare in re.findall(r'"([^"]*)"|(\S+)', rest)]
        words = words if len(fonts) > 1 else [" ".join(words)]
        line = "".join(rf"\f{font}{word}" for font, word in zip(cycle(fonts), words))
    first, *runs = line.split(r"\f")
    text = first + "".join(f"`{run[1:]}`" if run[0] in "BI" else run[1:] for run in runs)
    return _unescaped(text.replace("``", ""))


def _unescaped(text: str) -> str:
    return re.sub(r"\\(\(..|.)", lambda found: _ESCAPES[found[1]], text)
