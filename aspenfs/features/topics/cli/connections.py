"""Chooses how `publish` and `consume` reach a topic: at this host's node, or else by the user's login."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import NamedTuple

from aspenfs.client.topics import TopicClient, TopicConnection
from aspenfs.console.options import GlobalOptions
from aspenfs.features.topics.core import model
lazy from aspenfs.features.access.cli import saved_logins
lazy from aspenfs.features.topics.cli import by_login

Connect = Callable[..., AbstractContextManager[TopicConnection]]  # takes the options of `ControlClient`


class TopicEntrance(NamedTuple):
    """What differs between the control socket and a login."""

    connect: Connect
    client_type: type[TopicClient]
    batches: Callable[[Iterable[model.TopicMessage]], Iterator[list[model.TopicMessage]]]
    is_login: bool = False
    will_end: bool = False  # its token can expire, and only a person can replace it then


def entrance_of(settings: GlobalOptions) -> TopicEntrance:
    """Returns the entrance of this host's node. Only on a host without one does it use the login."""
    at_node = TopicEntrance(settings.client, TopicClient, model.batches)
    if settings.means_node:
        return at_node
    if (login := saved_logins.load().at()) is None:
        return at_node
    shared = by_login.LoginTopics(login, settings.timeout_s)
    return TopicEntrance(
        lambda **_: shared,
        by_login.LoginTopicClient,
        by_login.batches,
        is_login=True,
        will_end=shared.login.will_end,
    )
