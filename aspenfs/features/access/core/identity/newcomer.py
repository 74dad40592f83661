"""The requests that add a person, for `aspen account add` and for an invitation.

They are ordinary requests of the administrator, so each is checked and audited, and a daemon of an earlier
release serves them too. The user is written last, so an interrupted run has given no access and can be
repeated.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.identity import guests
from aspenfs.features.access.core.identity.built_in import EVERYBODY, EVERYBODY_POLICY
from aspenfs.features.access.core.identity.names import checked_name
from aspenfs.features.access.core.request import JSON

_NAME_CHARS_MAX: Final = 64


def broken_rule(name: str) -> str:
    """Returns the rule that the name of a new person breaks, or ""."""
    if len(name) > _NAME_CHARS_MAX:
        return f"the name must have at most {_NAME_CHARS_MAX} characters"
    if re.fullmatch(r"[a-z][a-z0-9._-]*", name) and name not in ("root", "anonymous"):
        return ""
    return (
        "the name must begin with a letter, contain only lower-case letters, digits, '.', '_' and '-', and "
        "not be root or anonymous"
    )


def groups_to_join(given: Sequence[str], *, is_guest: bool = False) -> list[str]:
    """Returns EVERYBODY, except for a guest, and each given group once.

    A name may begin with the @ that shares and roles have.
    """
    common = [] if is_guest else [EVERYBODY]
    return list(dict.fromkeys([*common, *(name.removeprefix("@") for name in given)]))


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a name cannot be given to a new person. `error` is its name in a command's JSON."""

    cause: str
    advice: str
    error: str = "AlreadyExists"
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Newcomer:
    """A person to add. `ask` sends an operation, a path and fields, and waits for the answer's data. It
    raises NotFound if a path to read does not exist. `note` passes a remark on to the administrator.
    `guest_policy` is the text of a guest's own policy, and "" for anybody else. `is_same_person` accepts the
    roles of a Unix account of that name.
    """

    name: str
    ask: Callable[[str, str, JSON], JSON]
    note: Callable[[str], None]
    guest_policy: str = ""
    is_same_person: bool = False

    def obstacle(self, is_folder_of_others: Callable[[], bool]) -> Obstacle | None:
        """Returns why the name is not free. The callback tells whether others have repositories below it."""
        name = self.name
        alias = self._alias()
        if self._exists(self._user):
            advice = f"`aspen secrets write {self._user}/password password` sets a new password"
            return Obstacle(f"there is a user {name} already", advice, reason=Reason.USER_EXISTS)
        entity = self.ask("update", "identity/lookup/entity", {"name": name})
        link = f"run `aspen identity link {name} userpass:{name}` first"
        if entity and alias not in [f"{held['mount_accessor']}:{held['name']}" for held in entity["aliases"]]:
            return Obstacle(f"the identity {name} already exists", f"if it is the same person, {link}")
        if not entity and is_folder_of_others():
            cause = f"forge/{name}/ contains other people's repositories, and {name} could create more there"
            return Obstacle(cause, f"if that is intended, {link}")
        if entity and entity["disabled"]:
            return Obstacle(f"{name} is disabled", f"run `aspen identity enable {name}` first", "Refused")
        policy = guests.policy_name(name)
        is_own_policy = entity and policy in entity["policies"]  # from an interrupted run
        if self.guest_policy and not is_own_policy and self._exists(f"sys/policies/acl/{policy}"):
            # Its holder, such as a renamed guest, would get the repositories of this one.
            advice = f"if nobody needs it, run `aspen secrets delete sys/policies/acl/{policy}` first"
            return Obstacle(f"the policy {policy} already exists", advice)
        return None

    def check_groups(self, groups: Sequence[str]) -> list[str]:
        """Returns the groups that `add` would create. Raises InvalidArgument if it would stop halfway."""
        missing = []
        for name in groups:
            if not name:
                raise errors.InvalidArgument("cannot add the user: a group name must not be empty")
            known = self.ask("update", "identity/lookup/group", {"name": name})
            if not known:
                try:
                    checked_name("group", name)
                except errors.InvalidArgument as error:
                    raise errors.InvalidArgument(f"cannot add the user: group {error}") from None
                missing.append(name)
            elif known["type"] == "external":
                raise errors.InvalidArgument(
                    f"cannot add the user: @{name} gets its members from a provider or a Unix group: "
                    "choose another group"
                )
        return missing

    def add(self, groups: Sequence[str], password: str, until: str = "") -> None:
        """Creates the entity, its memberships and the user, and any of the groups that is missing.

        Call `create_everybody` first, except for a guest.
        """
        wanted = {"name": self.name, "aliases": [self._alias()]}
        confirmation = {"same_person": True} if self.is_same_person else {}
        entity = self.ask("update", "identity/entity/edit", {**wanted, **confirmation})
        if until:
            self.ask("update", f"identity/entity/id/{entity['id']}", {"until": until})
        if self.guest_policy:
            self._give_guest_policy(entity["id"])
        for group in groups:
            self.ask("update", "identity/group/edit", {"name": group, "add_ids": [entity["id"]]})
        self.ask("update", self._user, {"password": password})

    @property
    def _user(self) -> str:
        return f"auth/userpass/users/{self.name}"

    def _alias(self) -> str:
        """Returns the person's alias as ACCESSOR:NAME. It enables logins by password if necessary."""
        methods = self.ask("read", "sys/auth", {})
        if "userpass/" not in methods:
            self.ask("update", "sys/auth/userpass", {"type": "userpass"})
            methods = self.ask("read", "sys/auth", {})
        return f"{methods['userpass/']['accessor']}:{self.name}"

    def _give_guest_policy(self, entity_id: str) -> None:
        policy = guests.policy_name(self.name)
        path = f"identity/entity/id/{entity_id}"
        held = self.ask("read", path, {})["policies"]
        # The entity comes first, so that a repeated run recognizes the policy as this person's.
        self.ask("update", path, {"policies": sorted({*held, policy})})
        self.ask("update", f"sys/policies/acl/{policy}", {"policy": self.guest_policy})

    def create_everybody(self) -> None:
        """Creates the group that everybody joins, and its policy, if they are missing."""
        if self.ask("update", "identity/lookup/group", {"name": EVERYBODY}):
            return
        if self._exists(f"sys/policies/acl/{EVERYBODY}"):
            self.note(f"the new group {EVERYBODY} gets your existing policy of that name")
        else:
            self.ask("update", f"sys/policies/acl/{EVERYBODY}", {"policy": EVERYBODY_POLICY})
        self.ask("update", "identity/group/edit", {"name": EVERYBODY, "policies": EVERYBODY})

    def _exists(self, path: str) -> bool:
        try:
            self.ask("read", path, {})
        except errors.NotFound:
            return False
        return True
