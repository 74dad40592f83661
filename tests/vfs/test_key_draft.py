"""A key's draft, applied to a stored value, has the effect of its calls, also after a takeover."""

import trio
from hypothesis import example, given
from hypothesis import strategies as st

from aspenfs.vfs.buffer import Buffer
from aspenfs.vfs.values.files import KeyFile
from aspenfs.vfs.values.key_draft import KeyDraft

CALLS = st.lists(st.tuples(st.integers(0, 12), st.none() | st.binary(min_size=1, max_size=5)), min_size=1)


class Key(KeyFile):
    def __init__(self, value):
        self.value = Buffer(value, 99)

    async def store(self, change):
        if change.kept is not None:
            self.value.resize(change.kept)
        for span in change.spans:
            self.value.write(*span)
        if change.attributes.size is not None:
            self.value.resize(change.attributes.size)


@given(st.binary(max_size=12), st.binary(max_size=12), CALLS, st.booleans())
@example(b"old value", b"a newer value", [(0, b"new"), (3, None)], False)
@example(b"abcdef", b"ABCDEFGH", [(4, b"x"), (0, b"y"), (2, None), (6, None)], True)
def test_a_draft_changes_the_newest_value_as_its_calls_would(first, newest, calls, reads):
    async def main():
        key, records, expected = Key(newest), {}, Buffer(newest, 99)
        draft = KeyDraft(key, records)
        draft.begin_edit(first if reads else len(first))
        for offset, data in calls:
            await (draft.truncate(offset) if data is None else draft.write(offset, data))
            expected.resize(offset) if data is None else expected.write(offset, data)
            draft = KeyDraft(key, records)
        await draft.commit()
        assert (key.value.whole(), records) == (expected.whole(), {})

    trio.run(main)
