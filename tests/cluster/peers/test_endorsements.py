"""A client trusts a new CA only by an unbroken chain of signatures from one that it knows."""

import hashlib

from aspenfs.cluster.peers import ca, frames
from aspenfs.cluster.peers.endorsements import ENDORSEMENTS_MAX, endorse, follow


def test_only_the_signature_of_a_trusted_ca_adds_another():
    one, two, three, other = made = [ca.new_authority("n" * 63, 0) for _ in range(4)]
    a, b, c, foreign = (hashlib.sha256(ca.der(each.certificate)).digest() for each in made)
    first, second = endorse(one, two.certificate, 0), endorse(two, three.certificate, 0)
    assert follow([a], [first, second]) == {a, b, c}
    assert follow([b], [first, second]) == {b, c}
    wrong = [second, first._replace(successor=foreign), endorse(other, other.certificate, 0)]
    assert follow([a], [*wrong, first._replace(signature=b""), 7, (b"", "", None)]) == {a}

    frame = frames.encode_authorities(b"c" * 16, [first.former] * 2, *[first] * ENDORSEMENTS_MAX)
    assert frames.decode_endorsements(memoryview(frame)[5:]) == (first,) * ENDORSEMENTS_MAX
