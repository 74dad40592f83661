"""A parser for the syntax of Vault's policies: HCL version 1, and its JSON form.

    path "secret/*" { capabilities = ["read"] }         HclItem(("path", "secret/*"), HclBody(…), line 1)
    { "path": { "secret/*": { "capabilities": ["read"] } } }

`rules.py` interprets the items. Each error names the line and the cause, because policies are typed by hand.

python-hcl2 is not used: it parses version 2, whose blocks have other rules, takes seconds for its first text,
and writes its tables into its own package.
"""

import json
import re
from collections.abc import Iterator
from typing import Final, NamedTuple, NoReturn, Union

from aspenfs import errors

TEXT_CHARACTERS_MAX: Final = 128 * 1024  # some 1,700 paths: the node stands still for 0.1 s meanwhile
DEPTH_MAX: Final = 16  # a policy needs 5

_TOKEN: Final = re.compile(
    r"""(?P<skip>[\s\ufeff\u200b]+|\#[^\r\n]*|//[^\r\n]*|/\*.*?\*/)
    |(?P<string>"(?:[^"\\\n]|\\.)*")
    |(?P<number>-?[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?(?![\w.]))
    |(?P<word>[A-Za-z_][A-Za-z0-9_.-]*)
    |(?P<mark>[{}\[\]=:,])""",
    re.VERBOSE | re.DOTALL,
)
_LINE_END: Final = re.compile(r"\r\n?|\n")
_WORDS: Final[dict[str, bool | None]] = {"true": True, "false": False, "null": None}


class HclItem(NamedTuple):
    """An assignment or a block. `keys` has one element for `a = 1`, and two for `path "a" {…}`."""

    keys: tuple[str, ...]
    value: Value
    line: int


class HclBody(NamedTuple):
    """The items of a block or a document, in order and including duplicates."""

    items: list[HclItem]


Value = Union[str, int, float, bool, None, list["Value"], HclBody]  # noqa: UP007 – it names itself


class _Token(NamedTuple):
    kind: str
    text: str
    line: int


def parse(text: str) -> HclBody:
    """Parses HCL or JSON text. Raises InvalidArgument with a message such as "line 3: …"."""
    if len(text) > TEXT_CHARACTERS_MAX:
        raise errors.InvalidArgument(
            f"the text is too long: {len(text)} characters, the limit is {TEXT_CHARACTERS_MAX}"
        )
    return _Reader(_tokens(text)).document()


def refuse(line: int, cause: str) -> NoReturn:
    raise errors.InvalidArgument(f"line {line}: {cause}")


def _tokens(text: str) -> Iterator[_Token]:
    position = 0
    line = 1
    while position < len(text):
        match = _TOKEN.match(text, position)
        if match is None:
            refuse(line, _cause(text[position : position + 40]))
        kind = str(match.lastgroup)
        token = match[0]
        if kind != "skip":
            yield _Token(kind, token, line)
        line += len(_LINE_END.findall(token))
        position = match.end()
    yield _Token("end", "the end of the text", line)


def _cause(rest: str) -> str:
    """Explains why no token begins at the start of `rest`."""
    first = rest[0]
    if first in "“”„«»\u2018’'`":
        return f'{first} is not a valid quote; strings must be enclosed in "'
    if first == '"':
        return 'unterminated string: the closing " is missing on this line'
    if rest.startswith("/*"):
        return "unterminated comment: */ is missing"
    return f"unexpected character {first!r}"


class _Reader:
    """A parser by recursive descent, which looks one token ahead."""

    def __init__(self, tokens: Iterator[_Token]) -> None:
        self._tokens = tokens
        self._next = next(tokens)
        self._assign = "="  # ':' in JSON

    def _peek(self) -> str:
        return self._next.text

    def _take(self) -> _Token:
        token = self._next
        self._next = next(self._tokens, token)  # the last one stays
        return token

    def _expect(self, mark: str) -> None:
        token = self._take()
        if token.kind != "mark" or token.text != mark:
            refuse(token.line, f"{mark} is missing before {_shown(token)}")

    def document(self) -> HclBody:
        if self._peek() == "{":  # JSON
            self._assign = ":"
            self._take()
            body = self._body("}", 1)
            last = self._take()
            if last.kind != "end":
                refuse(last.line, f"unexpected {_shown(last)} after the end of the document")
            return body
        return self._body("", 0)

    def _body(self, end: str, depth: int) -> HclBody:
        """Parses items up to and including the delimiter `end`; '' means the end of the text."""
        items: list[HclItem] = []
        while True:
            token = self._take()
            if (token.kind == "end" and not end) or (token.kind == "mark" and token.text == end):
                return HclBody(items)
            items.append(self._item(token, depth))
            if self._peek() == ",":
                self._take()

    def _item(self, first: _Token, depth: int) -> HclItem:
        keys = [self._key(first)]
        while self._peek() not in ("{", self._assign):
            keys.append(self._key(self._take()))
            if len(keys) > 2:
                refuse(first.line, f"{_shown(first)} has more than one name before its {{")
        if self._peek() == self._assign:
            token = self._take()
            if len(keys) > 1:
                refuse(token.line, f"{keys[0]} {json.dumps(keys[1])} needs a block {{…}}, not {token.text}")
        elif self._assign == ":":
            refuse(first.line, f": is missing after {first.text}")
        return HclItem(tuple(keys), self._value(depth), first.line)

    def _key(self, token: _Token) -> str:
        if token.kind == "word":
            return token.text
        if token.kind != "string":
            refuse(token.line, f"a name is missing before {_shown(token)}")
        return _text(token)

    def _value(self, depth: int) -> Value:
        token = self._take()
        if depth >= DEPTH_MAX:
            refuse(token.line, f"nested more than {DEPTH_MAX} levels deep")
        match token.kind, token.text:
            case "string", _:
                return _text(token)
            case "number", text:
                return _number(token) if text.lstrip("-").isdigit() else float(text)
            case "word", text if text in _WORDS:
                return _WORDS[text]
            case "word", text:
                refuse(token.line, f'{text} needs quotes: "{text}"')
            case "mark", "{":
                return self._body("}", depth + 1)
            case "mark", "[":
                return self._list(depth + 1)
            case _:
                refuse(token.line, f"a value is missing before {_shown(token)}")

    def _list(self, depth: int) -> list[Value]:
        values: list[Value] = []
        while self._peek() != "]":
            values.append(self._value(depth))
            if self._peek() != ",":
                break
            self._take()
        self._expect("]")
        return values


def _shown(token: _Token) -> str:
    return token.text if len(token.text) <= 40 else token.text[:40] + "…"


def _number(token: _Token) -> int:
    if len(token.text) > 20:
        refuse(token.line, "a number cannot have more than 20 digits")
    return int(token.text)


def _text(token: _Token) -> str:
    try:
        return str(json.loads(token.text, strict=False))
    except ValueError:
        refuse(token.line, f"{_shown(token)} has an invalid escape; write \\\\ for a backslash")
