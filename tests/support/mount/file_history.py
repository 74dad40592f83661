"""Gives the history of files a moment without waiting for the end of the minute."""

from aspenfs.features.snapshots.core.history import KEEP_S_MAX


def take_moment(member) -> str:
    """Returns the name in .snapshots of a moment with the present state. It is new if files have changed.

    Two moments never share a second, so after quick calls the name is a little ahead of the clock.
    """
    return member.call("files.keep", keep_s=KEEP_S_MAX)["newest"]
