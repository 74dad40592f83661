"""Answers `aspen access` for topics: to write is to publish, and to read is to consume."""

from collections.abc import Iterable, Sequence
from typing import Literal

from aspenfs.features.access.core.decision import decide
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.rights.ports import ActionVerdict, Credential, ResourceRights
from aspenfs.features.topics.tree.tree import TopicsTree, policy_request


class TopicRights(ResourceRights):
    def __init__(self, tree: TopicsTree, core: AccessCore) -> None:
        self._tree = tree
        self._topics = tree.topics
        self._core = core

    async def paths(self) -> Iterable[str]:
        return [f"topics/{name}" for name in self._topics.names()]

    def users(self, path: str) -> Iterable[str]:
        if not path.startswith("topics/"):
            return ()
        settings = self._topics.topic(path.removeprefix("topics/")).settings
        return [
            user.removeprefix("uid:").replace("gid:", "@")
            for user in (*settings.publishers, *settings.consumers)
        ]

    async def verdicts(self, credential: Credential, path: str) -> Sequence[ActionVerdict]:
        top, _, topic = path.partition("/")
        if top != "topics":
            return ()
        acts: list[tuple[Literal["publish", "consume"], str]] = [("publish", "")]
        acts += [("consume", group) for group in self._topics.group_names(topic)]
        if (user := credential.user) is not None:
            subject = self._core.local.subject(user.uid, user.gid)
            acts.append(("consume", ""))  # without a group, which HTTP does not offer
            decisions = [
                self._tree.decide(subject, topic, act, user.groups.__contains__, group) for act, group in acts
            ]
        elif credential.gives_token:
            decisions = [
                decide(credential.subject, *policy_request(topic, *act, "receive"), data=None) for act in acts
            ]
        else:
            return ()
        # The first decision is that on publishing, and all others are on consuming.
        return [
            ActionVerdict("write" if decision is decisions[0] else "read", decision.path, decision)
            for decision in decisions
        ]
