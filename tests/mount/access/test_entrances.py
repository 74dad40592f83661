"""Every entrance against each way in which access ends, on three nodes and with connections already open.

The administrator works on one node and the people on another. Each person is named after what happens to it.
"""

import json
import re
from contextlib import ExitStack
from urllib.parse import urlencode

import pytest

from aspenfs.features.access.core.logins import challenge
from tests.mount.access.entrances import (
    ENTRANCES,
    REFS,
    call,
    connect,
    encoded,
    file,
    git_by_path,
    request,
    send,
)
from tests.mount.access.sites import Person, Site
from tests.mount.access.writes import check_writers
from tests.support.mount.mounting import ROOT
from tests.support.secrets import totp
from tests.support.secrets.people import rule
from tests.support.sizes import sized
from tests.support.waiting import wait_for

SMALL_LOG = True
EVENTS = "revoked", "expired", "denied", "disabled", "renamed", "deleted", "ended"
ENDED_BY = {
    "token": "revoked expired denied disabled deleted sealed",
    "any token": "revoked expired disabled deleted sealed",  # no policy is asked
    "password": "revoked denied disabled deleted sealed",
    "personal token": "revoked expired denied disabled deleted sealed",
    "owner": "revoked disabled deleted sealed",  # a client has the policy of its export
    "SSH key": "revoked denied disabled deleted sealed",
    "SSH certificate": "expired denied disabled deleted sealed",
    "uid with policies": "denied disabled deleted sealed",
    "uid with a role": "denied disabled deleted",
    "uid": "denied disabled",
    "any uid": "disabled",
    "the kernel": "",
}
SHORT_LIVED = "personal token", "SSH certificate"  # nothing shortens these later, so they last one second
_ADMITS = re.compile(
    r"CallerCredentials\(|TokenApi\(|\bfor_users=|people\.who\(|subjects\(|tokens\.authenticate\(|identify_key\("
)
# The gate itself, questions about others' rights, and what only root and the daemon's user reach.
# Nobody calls a renewal of a certificate: test_renewal.py has the events that end those.
# A restart reopens the file of the update hook, which changes no ref.
# A link gives no session, and test_invitations.py has the events that end it.
# `kv.retention` gives a local user only the reach of the history, which is also in the status.
# `setup.places` gives a local user only the addresses of the cluster, and no stored data.
# `claim.hold` only restricts the changes of its caller's own job.
NO_ENTRANCES = """
    access/core/router access/core/logins/cert/method client_mounts/service/rpc
    forge/service/import_rpc forge/service/rpc hooks/service/handlers secrets/tree/engines/system
    forge/web/rights hooks/tree/files secrets/core/pki/renewal setup/service/requests forge/tree/unfinished
    access/service/config site/web/people/invitation setup/service/rpc kv/service/history/retention
    daemon/mount/claims
"""


def check(probes):
    """Waits until all access has ended that should, which takes a recheck. The rest must still be served."""

    def named(cells):
        return [(person.name, entrance.name) for person, entrance in cells]

    def has_ended():
        left[:] = [cell for cell in left if probes[cell]()]
        return not left

    left = [(person, one) for person, one in probes if person.events & {*ENDED_BY[one.proof].split()}]
    staying = [cell for cell in probes if cell not in left]
    wait_for(has_ended)
    assert (named(left), named(cell for cell in staying if not probes[cell]())) == ([], [])


def check_copies(site):
    """Of two backups, every entrance serves only the one whose original the person may read."""
    person, admin = Person(site, "copies", 5200), site.admin
    denied = "secret/data/no", "keys/open/no", "events/secrets/secret/no"
    admin.write("sys/policy/copies", policy="".join(rule(path, "deny") for path in denied))
    admin.write(f"identity/entity/id/{person.id}", policies="work,copies")
    events = site.keep(send(connect(person, "/"), "/api/v1/events", None, person.authorization["token"]))
    for name, is_served in (("no.bak", False), ("yes.bak", True)):
        admin.write(f"secret/data/{name}", data={"value": "v"})
        admin.write(f"keys/open/{name}", value="v")
        key, end = f"open/{name[:-2]}", f"open/{name[:-3]}c"
        entrances = (
            request(f"/v1/secret/data/{name}"),
            request(f"/v1/keys/open/{name}"),
            *(request(f"/api/v1/kv/{one}", {"key": encoded(f"open/{name}")}) for one in ("get", "history")),
            request("/v3/kv/range", {"key": encoded(f"open/{name}")}),
            request("/v3/kv/range", {"key": encoded(key), "range_end": encoded(end)}),
            *(file(f"secrets/{path}") for path in (f"secret/{name}", f".versions/secret/{name}/1")),
            *(file(f"secrets/{path}") for path in (f".env/secret/{name}", f"keys/open/{name}")),
            call("secrets.request", operation="read", path=f"secret/data/{name}"),
            call("kv.range", start=f"open/{name}".encode(), end=f"open/{name}\0".encode()),
        )
        assert [one(person)() for one in entrances] == [is_served] * len(entrances)
        answer = admin.call("access.check", name="copies", action="read", path=f"secret/{name}")
        assert answer["allowed"] == is_served
    assert b"secret/yes.bak" in next(line for line in events if b"secrets.write" in line)


def check_second_factor(site):
    """Once a person has enrolled on another node, none of the five places is content with the password."""

    def post(path, body, **headers):
        connection = connect(person, path)
        if path.startswith("/v"):
            connection.request("POST", path, json.dumps(body), headers)
        else:
            headers["Origin"] = f"https://localhost:{connection.port}"
            connection.request("POST", path, urlencode(body), headers)
        response = connection.getresponse()
        assert "Set-Cookie" not in response.headers
        return response.read().decode()

    person, admin, path = Person(site, "twice", 5300), site.admin, "auth/userpass/second-factor"
    own, shown = {"username": "twice", "password": "5300"}, person.authorization
    git = [request(REFS + "upload-pack", proof=one)(person) for one in ("password", "personal token")]
    admin.call("forge.set", name="app", writers=[*EVENTS, "twice"])
    assert [one() for one in git] == [True, True]
    begun = admin.write(f"{path}/enroll", **own)["data"]
    admin.write(f"{path}/confirm", **challenge.answer(begun["mfa_request_id"], totp.code(begun["key"])))

    assert [one() for one in git] == [False, True]
    assert b"use a token" in send(connect(person, "/"), REFS + "upload-pack", None, shown["password"]).read()
    assert "use a token" in post("/v3/auth/authenticate", {"name": "twice", "password": "5300"})
    assert "Enter your code" in post("/sign-in", {"mount": "userpass", **own})
    new = dict.fromkeys(("new_password", "repeated_password"), "a long password")
    form = {"action": "change-password", "user": "userpass:twice", **own, **new}
    assert "second factor is also required" in post("/account", form, Cookie=shown["session"])
    login, code = "/v1/auth/userpass/login/twice", totp.next_code(begun["key"])
    auth = json.loads(post(login, own))["auth"]
    assert not auth["client_token"]
    assert admin.write(challenge.VALIDATE, **challenge.answer(challenge.id_in(auth), code))["auth"][
        "accessor"
    ]
    assert "used already" in post(login, own, **{"X-Vault-MFA": f"totp:{code}"})


@pytest.mark.mount
def test_access_ends_at_every_entrance_and_only_where_it_should():
    with ExitStack() as stack:
        site = Site(stack.enter_context)
        people = {name: Person(site, name, uid) for uid, name in enumerate(EVENTS, 5001)}
        site.admin.call("forge.set", name="app", writers=EVENTS)
        site.admin.write("identity/group", name="nobody-yet")  # the people's policy admits them to the share
        site.cluster[1].aspen("share", "files/team", "--with", "@nobody-yet")
        probes = {(person, one): one.open(person) for person in people.values() for one in ENTRANCES}
        lapsing = [(people["expired"], one) for one in ENTRANCES if one.proof in SHORT_LIVED]
        check({cell: probe for cell, probe in probes.items() if cell not in lapsing})

        check_writers(Person(site, "writer", 5400))
        check_copies(site)
        check_second_factor(site)

        for event, person in people.items():
            person.undergo(event)
        people["disabled"].undergo("renamed")
        people["renamed"].end_in(86_400)  # which ends nothing yet
        heir = Person(site, "deleted", 5100)
        check(probes)
        assert request("/v1/secret/data/app")(heir)()
        assert (request(REFS + "upload-pack")(heir)(), git_by_path(heir)()) == (False, False)

        site.server.write("sys/seal")
        for person in people.values():
            person.events.add("sealed")
        people["revoked"].undergo("denied")  # the sealed node cannot read these two changes
        people["expired"].undergo("disabled")
        if not sized(0, long=1):  # one person suffices for the entrances that a seal ends
            outlasting = [one for one in ENTRANCES if "sealed" not in ENDED_BY[one.proof]]
            check({at: probes[at] for at in probes if at[0].name == "renamed" or at[1] in outlasting})
            return
        check(probes)

        site.node.restart()  # its successor has never had the keys, and inherits the open files
        kept = "git by path", "topics/", "an open publish"
        probes = {(person, one): probe for (person, one), probe in probes.items() if one.name in kept}
        check(probes)

        site.cluster[3].aspen("secrets", "seal")
        people["renamed"].undergo("ended")
        site.admin.write("sys/seal")  # so no member can disable the person, and only the clock ends it
        check(probes)


def test_each_module_that_admits_a_caller_has_a_row():
    """If this fails for a new entrance, add it to `ENTRANCES`."""
    admitting = {
        str(path.relative_to(ROOT / "aspenfs").with_suffix("")).removeprefix("features/")
        for path in (ROOT / "aspenfs").rglob("*.py")
        if _ADMITS.search(path.read_text())
    }
    assert sorted(admitting - {*NO_ENTRANCES.split()}) == sorted(
        name for one in ENTRANCES for name in one.modules.split()
    )
