"""Pairs the removed and added lines of a change, and marks the words that differ within a pair.

Lines are HTML from `markup.highlight`. This runs in a rendering process, within the page's CPU budget.
"""

import re
from collections.abc import Sequence
from difflib import SequenceMatcher
from itertools import groupby
from typing import Final

from markupsafe import Markup

_PIECE: Final = re.compile(r"<[^>]*>|&[^;]*;|\w+| {4}|.")
_WORDS_MAX: Final = 400  # that are compared in a line, in quadratic time; more get one mark
_SKIPPED_MAX: Final = 16  # lines that are passed over in search of a better partner
_COMMON_MIN: Final = 0.4  # share of two lines' characters; lines with less in common get no marks


def partners(removed: Sequence[str], added: Sequence[str]) -> list[tuple[int, int]]:
    """Returns ascending pairs of indexes, in which each line of the shorter side has a similar partner."""
    if len(removed) > len(added):
        return [(old, new) for new, old in partners(added, removed)]
    if len(removed) in (0, len(added)):
        return [(at, at) for at in range(len(removed))]
    pairs = []
    first = 0
    others = [set(_words(line)) for line in added]
    for at, line in enumerate(removed):
        words = set(_words(line))
        # This many added lines can be skipped, and each later removed line still gets a partner.
        spare = min(len(added) - first - (len(removed) - at), _SKIPPED_MAX)
        scores = [
            len(words & other) / (len(words | other) or 1) for other in others[first : first + spare + 1]
        ]
        first += scores.index(max(scores)) + 1
        pairs.append((at, first - 1))
    return pairs


def marked(old: str, new: str) -> tuple[Markup, Markup]:
    """Returns two lines with <del> and <ins> around the words that differ, if the lines are similar."""
    before, after = _words(old), _words(new)
    common = _common(before, after)
    size = sum(len(word.strip()) for word in before + after)
    if 2 * sum(len(before[at].strip()) for at, _ in common) < _COMMON_MIN * size:
        return Markup(old), Markup(new)
    return _wrapped(old, {at for at, _ in common}, "del"), _wrapped(new, {at for _, at in common}, "ins")


def _words(line: str) -> list[str]:
    return [piece for piece in _PIECE.findall(line) if piece[0] != "<"]


def _common(before: Sequence[str], after: Sequence[str]) -> list[tuple[int, int]]:
    """Returns the indexes of the words that two lines share, without single spaces between two changes."""
    shorter = min(len(before), len(after))
    # `head` and `tail` count the equal words at the start and at the end.
    head = next((at for at in range(shorter) if before[at] != after[at]), shorter)
    tail = next((at for at in range(shorter - head) if before[~at] != after[~at]), shorter - head)
    old_end = len(before) - tail
    new_end = len(after) - tail
    # Each block of equal words is (index in `before`, index in `after`, length).
    blocks = [(0, 0, head), (old_end, new_end, tail)]
    if head < min(old_end, new_end) and max(old_end, new_end) - head <= _WORDS_MAX:
        matcher = SequenceMatcher(None, before[head:old_end], after[head:new_end], autojunk=False)
        for old, new, size in matcher.get_matching_blocks():
            if size > 1 or (size and not before[head + old].isspace()):
                blocks.append((head + old, head + new, size))
    return [(old + step, new + step) for old, new, size in blocks for step in range(size)]


def _wrapped(line: str, kept: set[int], tag: str) -> Markup:
    """Puts the words whose indexes are not in `kept` into `tag`, which never contains another tag."""
    pieces = []
    count = 0
    for piece in _PIECE.findall(line):
        is_word = piece[0] != "<"
        pieces.append((is_word and count not in kept, piece))
        count += is_word
    runs = ((key, "".join(piece for _, piece in run)) for key, run in groupby(pieces, lambda pair: pair[0]))
    return Markup("".join(f"<{tag}>{html}</{tag}>" if is_changed else html for is_changed, html in runs))
