"""Shares by command and by page, and the reports on them, judged by reading with a login and in the mount."""

import json
import pwd
import random
import re
import subprocess
from fnmatch import fnmatchcase

import pytest

from tests.mount.site.team import Person
from tests.support.control.calling import REFUSED, Aspen
from tests.support.secrets.people import rule
from tests.support.sizes import cases

SMALL_LOG = True
HAS_EXPORTS = True
PASSWORD = "a long password"
SECRETS = ["db", "prod/db", "prod/web", "prod/pay/key", "prod/pay/db", "production/db"]
FOLDERS = ["", "prod/", "prod/pay/"]
SYSTEM_ACCOUNTS = ["lp", "mail", "news", "uucp", "proxy", "list"]  # one for each seed; Debian has them


class Colleague:
    """A person with a password, and a uid that `link` makes theirs."""

    def __init__(self, team, name, uid):
        self.team, self.name, self.uid = team, name, uid
        self.aspen = Aspen(team.mount.state)
        self.aspen(f"account add {name} --same-person --password-file -", stdin=PASSWORD)
        auth = team.write(f"auth/userpass/login/{name}", password=PASSWORD)["auth"]
        self.login = Person(team.url, name, auth["client_token"])
        self.is_linked = False
        self.is_namesake = False  # whether the account has the person's name

    @property
    def has_known_account(self):
        return self.is_linked or self.is_namesake

    def link(self):
        self.aspen(f"identity link {self.name} unix:{self.uid}")
        self.is_linked = True
        return self

    def reads(self, secret):
        """Whether the login can read it, and whether the account can."""
        command = ["cat", self.team.mount.mountpoint / "secrets/secret" / secret]
        done = subprocess.run(command, user=self.uid, group=self.uid, extra_groups=[], capture_output=True)
        return self.login.api("GET", f"/v1/secret/data/{secret}").ok, done.returncode == 0


@pytest.fixture
def aspen(team):
    return Aspen(team.mount.state)


def fill(team, top):
    for name in SECRETS:
        team.write(f"secret/data/{top}/{name}", data={"value": "v"})


def report(aspen, line, code=0):
    """Returns the JSON of a command, without its warnings."""
    lines = aspen(f"{line} --json", code).splitlines()
    return json.loads("".join(one for one in lines if not one.startswith("aspen: ")))


def on_page(team, action, name, place):
    page = team.admin.post(f"/secrets/secret/{place}?tab=access", {"action": action, "name": name})
    assert page.status == 200, page.text()
    return page.text("p[@role='status']")


def test_a_name_gives_one_grant_and_both_kinds_end_together(team, aspen):
    fill(team, "one")
    ann = Colleague(team, "ann", 5601).link()
    for end in (
        lambda: aspen("secrets disallow ann secret/one/db"),
        lambda: on_page(team, "disallow", "ann", "one/db"),
    ):
        aspen("secrets allow 5601 secret/one/db")
        assert ann.reads("one/db") == (False, True)
        assert "ann, as a Unix account, may read secret/one/db" in aspen("secrets allow ann secret/one/db")
        assert ann.reads("one/db") == (True, True)
        end()
        assert ann.reads("one/db") == (False, False)

    aspen("secrets allow unix:5601 secret/one/db --write")
    aspen("secrets disallow ann secret/one/db secret/one/typo", REFUSED)
    assert "as a Unix account, may read secret/one/db" in aspen("secrets disallow ann secret/one/db --write")
    assert ann.reads("one/db") == (False, True)

    aspen("secrets policy put not-one -", stdin=rule("secret/data/one/*", "deny"))
    aspen("identity group not-one --add ann --policies not-one")
    aspen("secrets allow ann secret/one/db", REFUSED)  # repeating the account's grant makes no exception
    assert ann.reads("one/db") == (False, False)


def test_a_service_and_an_account_that_is_limited_to_hosts_keep_their_own_grants(team, aspen):
    fill(team, "own")
    bob = Colleague(team, "bob", 5602).link()
    aspen("secrets allow bob secret/own/db --host elsewhere")
    assert "limited to hosts" in aspen("secrets allow bob secret/own/prod/")
    assert bob.reads("own/prod/db") == (False, False)
    aspen("secrets allow userpass:bob secret/own/prod/db --identity")
    said = aspen("secrets disallow bob secret/own/prod/db")
    assert "bob can still read secret/own/prod/db with the Unix account 5602 on elsewhere (policy" in said
    assert "may not read" not in said

    aspen("identity link shop unix:5603")
    assert [one["name"] for one in report(aspen, "secrets allow shop secret/own/db")["rules"]] == [
        "user-5603"
    ]


def test_a_folders_report_shows_places_and_exceptions_also_for_keys_and_whole_mounts(team, aspen):
    fill(team, "seen")
    aspen("kv put seen/a/b 1")
    rights = {"secret/data/seen/prod/*": "read update", "secret/data/+/prod/pay/*": "read"}
    team.person(rights | {"secret/data/seen/prod/web": "deny", "keys/seen/a/b": "read"}, "cy")
    where = "secret/seen/prod/ except secret/seen/prod/web"
    for folder in ("secret/seen", "secret"):
        assert f"cy read,write {where} token" in " ".join(aspen(f"access who {folder}").split())
    assert where in aspen("access check cy read secret/seen", REFUSED)
    assert (
        f"{where}: allowed by the policy of-cy" in team.admin.get("/secrets/secret/seen/?tab=access").text()
    )
    for folder in ("kv/seen", "keys/seen/"):
        assert "cy read kv/seen/a/b token" in " ".join(aspen(f"access who {folder}").split())

    team.write("secret/data/seen", data={"value": "v"})
    assert "leaves out the folder secret/seen/" in aspen("access who secret/seen")
    aspen("secrets allow cy secret/seen/")
    for path in "secret/seen/typo", "team/app":
        assert re.search("no record has this path: .*forge/team/app", aspen(f"audit search {path}", REFUSED))


def covered(rights, secret):
    """Whether one of a report's rights allows reading a secret."""
    path = f"secrets/secret/{secret}"
    return any(
        fnmatchcase(path, one["path"])
        and not any(fnmatchcase(path, other) for other in one.get("except", ()))
        for one in rights
        if one["action"] == "read"
    )


def contains(place, name):
    return name.startswith(place) if place.endswith("/") else name == place


class Office:
    """Random administration of three people and two groups, of which the first is inside the second.

    The last person has a Unix account of their name, and a separate identity at the provider.
    """

    def __init__(self, team, provider, seed):
        self.team = team
        self.aspen = Aspen(team.mount.state)
        self.chance = random.Random(seed)
        top = f"seed{seed}"
        fill(team, top)
        self.secrets = [f"{top}/{name}" for name in SECRETS]
        self.folders = [f"{top}/{name}" for name in FOLDERS]
        self.people = [Colleague(team, f"{top}-{at}", 5700 + 3 * seed + at) for at in range(2)]
        account = pwd.getpwnam(SYSTEM_ACCOUNTS[seed - 1])
        self.namesake = Colleague(team, account.pw_name, account.pw_uid)
        self.namesake.is_namesake = True
        self.people.append(self.namesake)
        self.address = f"{account.pw_name}@example.org"
        assert self.namesake.login.api("POST", "/api/v1/account/set", {"email": self.address}).ok
        self.subject = f"oidc:{top}"
        self.signed_on = provider.sign_in(top, self.address)
        self.groups = [f"{top}-inner", f"{top}-outer"]
        inner = team.write("identity/group", name=self.groups[0])["data"]["id"]
        team.write("identity/group", name=self.groups[1], member_group_ids=[inner])
        self.changed = []  # the place of each share that has begun or ended

    def place(self):
        return self.chance.choice(self.secrets + self.folders)

    def share(self):
        one = self.chance.choice(self.people)
        self.allow(
            self.chance.choice([one.name, str(one.uid), f"@{self.chance.choice(self.groups)}"]), self.place()
        )

    def share_with_provider_login(self):
        self.allow(self.subject, self.place())

    def allow(self, holder, place):
        if holder == str(self.namesake.uid) and not self.namesake.is_linked:
            self.team.sh(f"aspen secrets allow {self.namesake.name} secret/{place} 2>&1 || true")
        elif holder.isdecimal() or self.chance.random() < 0.6:
            option = "--identity" if holder == self.namesake.name else ""
            said = self.team.sh(f"aspen secrets allow {option} {holder} secret/{place} 2>&1 || true")
            assert f"{holder} may " in said  # the exit code is 1 under a deny
        else:
            on_page(self.team, "allow", holder, place)
        self.changed.append(place)

    def link(self):
        self.chance.choice([one for one in self.people if not one.has_known_account]).link()

    def join(self):
        self.aspen(
            f"identity group {self.chance.choice(self.groups)} --add {self.chance.choice(self.people).name}"
        )

    def deny(self):
        one = self.chance.choice(self.people)
        name = f"deny-{self.chance.getrandbits(32)}"
        place = self.place()
        pattern = f"{place}*" if place.endswith("/") else place
        self.team.write(f"sys/policy/{name}", policy=rule(f"secret/data/{pattern}", "deny"))
        if self.chance.random() < 0.5:
            self.team.write(f"auth/unix/users/{name}", uid=one.uid, policies=[name])
        else:
            self.aspen(f"identity group {name} --add {one.name} --policies {name}")

    def end_beside_namesake(self):
        place = self.place()
        self.allow(str(self.namesake.uid), place)
        self.end(self.namesake, place)

    def end(self, one=None, place=None):
        """Ends a share of either kind. The answer names all that is left, and nothing if nothing is."""
        one = one or self.chance.choice(self.people)
        place = place or self.chance.choice([self.place(), *self.folders])
        self.allow(self.chance.choice([one.name, str(one.uid)]) if one.is_linked else one.name, place)
        if self.chance.random() < 0.5:
            said = on_page(self.team, "disallow", one.name, place)
            own = re.sub(rf"{self.subject} can still read .*?separate identity", "", said)
            named = re.findall(r"(?:still read|;) secret/(\S+) \(shared with", own)
        else:
            said = self.aspen(f"secrets disallow --identity {one.name} secret/{place}")
            named = re.findall(r"can still read secret/(\S+) with .*\(policy", said)
        self.changed.append(place)
        left = [secret for secret in self.secrets if contains(place, secret) and self.can_read(one, secret)]
        assert all(any(contains(some, secret) for some in named) for secret in left), said
        assert all(some in left or some in self.folders for some in named), said
        for folder in set(named) & set(self.folders):
            self.team.write(f"secret/data/{folder}new", data={"value": "v"})
            assert self.can_read(one, f"{folder}new"), said

    def can_read(self, one, secret):
        by_login, by_account = one.reads(secret)
        return by_login or (one.has_known_account and by_account)

    def compare(self):
        """Compares the reports on each secret and folder with real reads, and returns their outcomes."""
        real = {(one, secret): one.reads(secret) for one in self.people for secret in self.secrets}
        for place in self.secrets + self.folders:
            typed = "secret/" + self.chance.choice([place, place.rstrip("/")])
            rights = report(self.aspen, f"access who {typed}")["rights"]
            page = self.team.admin.get(f"/secrets/secret/{place}?tab=access")
            readers = {row["name"] for row in rights if row["action"] == "read"}
            labels = {self.signed_on.name: f"{self.subject} <{self.address}>"}
            subjects = set(page.texts("#readers//span[@class='subject']"))
            assert subjects == {labels.get(name, name) for name in readers}
            of_provider = [
                row for row in rights if (row["name"], row["kind"]) == (self.signed_on.name, "login")
            ]
            for secret in (secret for secret in self.secrets if contains(place, secret)):
                assert covered(of_provider, secret) == self.reads_by_provider(secret), (typed, secret)
            for one in self.people:
                of_login = [row for row in rights if (row["name"], row["kind"]) == (one.name, "login")]
                of_account = [row for row in rights if row["credential"] == f"uid {one.uid}"]
                check = self.team.call("access.check", name=one.name, action="read", path=typed)
                for secret in (secret for secret in self.secrets if contains(place, secret)):
                    by_login, by_account = real[one, secret]
                    case = typed, one.name, secret
                    assert (covered(of_login, secret), covered(of_account, secret)) == (
                        by_login,
                        by_account,
                    ), case
                    checked = check["allowed"] if place == secret else covered(check["inside"], secret)
                    assert checked == (by_login or (one.has_known_account and by_account)), case
        return set(real.values())

    def reads_by_provider(self, secret):
        return self.signed_on.api("GET", f"/v1/secret/data/{secret}").ok

    def offboard(self):
        """Does what the page says, after which no part of the person reads."""
        admin = self.team.admin
        person_id = self.team.read(f"identity/entity/name/{self.namesake.name}")["id"]
        page = admin.post(f"/people/{person_id}", {"action": "revoke-own"})
        assert any(map(self.reads_by_provider, self.secrets))
        assert self.subject in page.text("#duplicates")
        admin.submit(admin.submit(page, "preview-own"), "revoke-own")
        assert not any(map(self.reads_by_provider, self.secrets))
        assert not any(self.can_read(self.namesake, secret) for secret in self.secrets)

    def compare_trail(self):
        for place in self.secrets + self.folders:
            records = self.aspen(f"audit search secret/{place} -n 10000 --json")
            concerning = [one for one in self.changed if contains(one, place) or contains(place, one)]
            assert len(re.findall(r'"(?:dis)?allow":', records)) == len(concerning), place


@pytest.mark.parametrize("seed", cases(1, long=[2, 3, 4, 5, 6]))
def test_the_reports_on_random_shares_groups_links_and_denials_agree_with_real_reads(team, provider, seed):
    office = Office(team, provider, seed)
    outcomes = set()
    for _ in range(2):
        steps = [office.share] * 5 + [office.join, office.deny, office.end] * 2 + [office.link]
        steps += [office.share_with_provider_login, office.end_beside_namesake]
        office.chance.shuffle(steps)
        for step in steps:
            step()
        outcomes |= office.compare()
    office.compare_trail()
    office.offboard()
    assert len(outcomes) > 1


def test_the_end_of_a_share_names_the_client_mount_by_which_its_owner_still_reads(team, aspen):
    fill(team, "mounted")
    Colleague(team, "moe", 5690)
    aspen("export create pay secrets/secret/mounted/prod/pay --client thinkpad --owner moe")
    aspen("export create others secrets/secret/mounted/production")
    aspen("secrets allow moe secret/mounted/")
    said = aspen("secrets disallow moe secret/mounted/")
    assert "can still read secret/mounted/prod/pay/ with a client mount" in said
    assert "production" not in said
    aspen("secrets allow moe secret/mounted/")
    assert "(mounts the export pay)" in on_page(team, "disallow", "moe", "mounted/")
