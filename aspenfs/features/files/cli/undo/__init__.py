"""The work of `aspen files history` and `aspen files rollback`.

It uses `.snapshots` and ordinary system calls, and no control socket. So it works on clients too, and has no
right that its user lacks.

    trees.py        reads the present files, or those of a moment, without following links
    moments.py      finds the mount of a path, and the moments of its history
    listing.py      finds when a path has changed
    half_done.py    finds whether a removal or an overwrite had already begun at a moment
    attributes.py   owners, modes and extended attributes, and which of them a user can give
    comparison.py   pairs the names of a moment with the present ones
    plan.py         turns those pairs into steps, with regard to units, renames and hard links
    checks.py       refuses a step that could not be done exactly, or not be undone
    drafts.py       the temporary names under which a new inode is completed
    room.py         what a step takes of a quota
    changes.py      carries a step out
    rollback.py     runs all that, and reports each outcome
"""
