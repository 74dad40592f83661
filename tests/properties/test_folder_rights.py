"""Under any policy, the rights that a report lists in a folder include each path that can be read there."""

from itertools import product

from hypothesis import example, given, settings
from hypothesis import strategies as st

from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.logins.grant_texts import line
from aspenfs.features.access.core.policies.folders import includes, places_in
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.request import CallerIdentity, SecretsOperation
from aspenfs.features.access.service.rights.folders import rights_in
from aspenfs.features.access.service.rights.ports import ActionVerdict

PATHS = ["/".join(["a", *rest]) for depth in (1, 2, 3) for rest in product(["a", "ab", "c"], repeat=depth)]
FOLDERS = ["", "a/", "+/", "c/", "a/a/", "a/+/", "+/a/"]
patterns = st.sampled_from([folder + name for folder in FOLDERS for name in ("a", "a*", "+", "*")])
bodies = st.sampled_from([(["deny"], []), (["list"], []), (["read"], []), (["read"], ["additive = true"])])


@settings(max_examples=200, deadline=None)
@given(st.lists(st.builds(lambda path, body: line(path, *body), patterns, bodies), max_size=5))
@example([line("a/*", ["read"]), line("a/+", ["deny"])])
def test_no_readable_path_is_missing_from_the_rights_in_its_folder(rules):
    subject = Subject(CallerIdentity(name="ann"), Acl([AclPolicy.parse("p", "".join(rules))]))

    def reading(path):
        return decide(subject, SecretsOperation.READ, path)

    places = [f"a/{place}" for place in places_in(subject.acl, ["a/"])]
    rights = list(rights_in({place: [ActionVerdict("read", "", reading(place))] for place in places}))
    for path in PATHS:
        if reading(path).is_allowed:
            assert any(includes(right.path, path) for right in rights), path
