"""The inode numbers of secrets/: one for each combination of path, uid and gid.

Each user has separate inodes, so the kernel checks permissions against mode bits computed for that user, and
two users who stat one secret at once never see each other's attributes. Numbers are never reused.
"""

from typing import Final, NamedTuple

ROOT: Final = 1


class UserPath(NamedTuple):
    """A path below secrets/ ("" for the root), with the uid and gid of the process that sees it."""

    path: str
    uid: int
    gid: int


class SecretInodes:
    def __init__(self) -> None:
        self._places: dict[int, UserPath] = {ROOT: UserPath("", 0, 0)}
        self._numbers: dict[UserPath, int] = {}
        self._next = ROOT + 1

    def number(self, place: UserPath) -> int:
        if not place.path:
            return ROOT
        number = self._numbers.get(place)
        if number is None:
            number = self._numbers[place] = self._next
            self._next += 1
            self._places[number] = place
        return number

    def place(self, number: int) -> UserPath | None:
        return self._places.get(number)

    def forget(self, number: int) -> None:
        place = self._places.get(number) if number != ROOT else None
        if place is not None:
            del self._places[number], self._numbers[place]
