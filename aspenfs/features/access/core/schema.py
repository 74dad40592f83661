"""Declares the paths, verbs and fields of an engine, so that no field is silently ignored.

    ApiRoute("keys/{name}", read=Fields("context"), update=Fields("type derived", managed_key_id=""))

A field is one of three kinds. A supported field reaches the handler. A field that only Vault supports is
refused unless it has Vault's default value. An unknown field is dropped with a warning.

The values of fields are parsed in `fields.py`. The routes of sys/ and auth/ are in `routes.py`.
"""

import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import (
    JSON,
    NO_DATA,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)

Handler = Callable[[SecretsRequest], Awaitable[SecretsResponse]]
_NAMES_SHOWN_MAX: Final = 20  # in one warning
_PARAMETER: Final = re.compile(r"\{(\w+)(\*?)\}")


class Fields:
    """The set of fields that one verb of a route accepts.

    `taken` names the supported fields, separated by spaces. Each keyword is either an unsupported field with
    Vault's default value (a tuple means any of its values), or the `Fields` of a nested object or list of
    objects. `a | b` has the fields of both; where they differ, `b` wins.
    """

    def __init__(self, taken: str = "", /, **others: Any) -> None:
        self.nested = {name: value for name, value in others.items() if isinstance(value, Fields)}
        self.unsupported = {name: value for name, value in others.items() if name not in self.nested}
        self.taken = frozenset(taken.split()) - others.keys()

    def __or__(self, other: Fields) -> Fields:
        inherited = {
            name: value for name, value in (self.unsupported | self.nested).items() if name not in other
        }
        return Fields(" ".join(self.taken | other.taken), **inherited, **other.unsupported, **other.nested)

    def __contains__(self, name: str) -> bool:
        return name in self.taken or name in self.unsupported or name in self.nested

    def check(self, data: JSON, in_path: JSON = NO_DATA) -> tuple[JSON, Sequence[str]]:
        """Returns the supported fields of `data`, and warnings about unknown ones.

        `in_path` holds the path's parameters, which clients repeat as fields. Raises InvalidArgument for an
        unsupported field that does not have its default value.
        """
        if self is ANY or data.keys() <= self.taken:
            return data, ()
        repeated = [name for name in in_path if name in data and name not in self]
        unknown: list[str] = []
        supported = self._sort({name: data[name] for name in data if name not in repeated}, "", unknown)
        differing = [name for name in repeated if not _is_default(data[name], in_path[name])]
        warnings = []
        if unknown:
            warnings.append(f"these fields are unknown and were ignored: {listed(unknown)}")
        if differing:
            warnings.append(
                f"these fields were ignored, because the path gives their values: {listed(differing)}"
            )
        return supported, warnings

    def _sort(self, data: JSON, prefix: str, unknown: list[str]) -> JSON:
        """Returns the supported fields, and adds the names of unknown ones to `unknown`, after `prefix`."""
        supported: dict[str, Any] = {}
        for name, value in data.items():
            if name in self.taken:
                supported[name] = value
            elif name in self.nested:
                supported[name] = self.nested[name].sort_nested(value, f"{prefix}{name}.", unknown)
            elif name not in self.unsupported:
                unknown.append(f"{prefix}{name}")
            elif not _is_default(value, self.unsupported[name]):
                raise errors.InvalidArgument(f"{prefix}{name}: is not supported by aspenfs; leave it out")
        return supported

    def sort_nested(self, value: Any, prefix: str, unknown: list[str]) -> Any:
        """Filters the fields of a nested object or list of objects. Other values are left for the handler to
        refuse.
        """

        def sort(item: Any) -> Any:
            is_clean = not isinstance(item, Mapping) or item.keys() <= self.taken
            return item if is_clean else self._sort(item, prefix, unknown)

        return [sort(item) for item in value] if isinstance(value, list) else sort(value)

    async def answer(
        self, request: SecretsRequest, handler: Handler, in_path: JSON = NO_DATA
    ) -> SecretsResponse:
        """Checks the fields, calls `handler` with those that take effect, and adds the warnings."""
        data, warnings = self.check(request.data, in_path)
        response = await handler(request if data is request.data else replace(request, data=data))
        return replace(response, warnings=[*response.warnings, *warnings]) if warnings else response


NONE: Final = Fields()
ANY: Final = Fields()  # every field is the user's own data, as in a secret of KV version 1


def _is_default(value: Any, default: Any) -> bool:
    """Whether `value` means `default` in any spelling: "false" for false, "0s" for 0, null or "" for any
    default.
    """
    if value is None or value in ("", [], {}):
        return True
    if isinstance(default, tuple):
        return any(_is_default(value, choice) for choice in default)
    as_field = {"": value}
    try:
        if isinstance(default, bool):
            return fields.boolean(as_field, "") == default
        if isinstance(default, int):
            return bool(value == default) or fields.duration_s(as_field, "") == default
        if isinstance(default, list):
            return [*filter(None, fields.texts(as_field, ""))] == default  # Terraform sends [""] for none
        return fields.text(as_field, "") == str(default) and default is not None
    except errors.InvalidArgument:
        return False


def listed(names: Sequence[str]) -> str:
    """Formats names that a client sent for a warning, bounded in length and safe for a terminal."""
    shown = [name[:80] if name.isprintable() else ascii(name[:80]) for name in sorted(set(names))]
    more = len(shown) - _NAMES_SHOWN_MAX
    return ", ".join(shown[:_NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


class ApiRoute:
    """One path pattern with its verbs. In `path`, `{name}` matches one segment and `{name*}` one or more.

    Each keyword of `verbs` is the capability that a policy must grant, with the fields of that request. With
    `create`, the first write needs that capability; without it, every write is an `update`. `sudo` requires
    that capability in addition. `is_open` means that no token is needed. `is_login` marks the open routes
    of an auth method that end in a new token. A route that is `admitted_as` another path needs the right for
    that path, and its engine decides about each change.
    """

    def __init__(
        self,
        path: str,
        *,
        sudo: bool = False,
        is_open: bool = False,
        is_login: bool = False,
        admitted_as: str = "",
        **verbs: Fields,
    ) -> None:
        self.admitted_as = admitted_as
        self.path = path
        self.sudo = sudo
        self.is_open = is_open or is_login
        self.is_login = is_login
        self.verbs = {SecretsOperation(verb): accepted for verb, accepted in verbs.items()}
        self.pattern = re.compile(
            _PARAMETER.sub(lambda part: f"(?P<{part[1]}>{'.+' if part[2] else '[^/]+'})", path), re.DOTALL
        )

    def __repr__(self) -> str:
        return f"Route({self.path!r})"

    def fields(self, operation: SecretsOperation) -> Fields:
        """Returns the fields that `operation` accepts. Raises NotSupported if the route has no such verb."""
        if operation is SecretsOperation.CREATE and operation not in self.verbs:
            operation = SecretsOperation.UPDATE
        if operation not in self.verbs:
            raise errors.NotSupported(f"unsupported operation: this path supports {', '.join(self.verbs)}")
        return self.verbs[operation]


class RouteMatch(NamedTuple):
    """A route, and the values of its path's parameters."""

    route: ApiRoute
    parameters: Mapping[str, str]

    async def answer(self, request: SecretsRequest, handler: Handler) -> SecretsResponse:
        """Checks the request's fields and calls `handler`. Raises NotSupported if the route lacks the
        request's verb.
        """
        return await self.route.fields(request.operation).answer(request, handler, self.parameters)


class RouteTable:
    """An ordered list of routes. If several match a path, the first one with the request's verb wins."""

    def __init__(self, *routes: ApiRoute) -> None:
        self._routes = routes
        # The routes that can match, by a path's first segment. "" has those with a parameter there.
        self._by_first: dict[str, list[ApiRoute]] = {}
        firsts = [route.path.partition("/")[0] for route in routes]
        for first in {"", *(first for first in firsts if "{" not in first)}:
            self._by_first[first] = [
                route for route, start in zip(routes, firsts, strict=True) if start == first or "{" in start
            ]

    def __iter__(self) -> Iterator[ApiRoute]:
        return iter(self._routes)

    def find(self, path: str, operation: SecretsOperation) -> RouteMatch | None:
        """Returns the route that matches `path`, preferring one that has the verb; None if none matches."""
        path = path.rstrip("/")
        other = None
        wanted = SecretsOperation.UPDATE if operation is SecretsOperation.CREATE else operation
        for route in self._by_first.get(path.partition("/")[0], self._by_first[""]):
            if match := route.pattern.fullmatch(path):
                if wanted in route.verbs:
                    return RouteMatch(route, match.groupdict())
                other = other or RouteMatch(route, match.groupdict())
        return other

    async def answer(self, request: SecretsRequest, handler: Handler) -> SecretsResponse:
        """Checks a request against its route and calls `handler`.

        Raises NotFound for an unknown path, NotSupported for a wrong verb, and InvalidArgument for an
        unsupported field.
        """
        match = self.find(request.path, request.operation)
        if match is None:
            raise no_route(request.path)
        return await match.answer(request, handler)


def no_route(path: str) -> errors.NotFound:
    return errors.NotFound(f"unsupported path: no handler for route {path[:200]!r}").because(Reason.NO_ROUTE)


def unused(data: JSON, names: str, reason: str, **defaults: Any) -> list[str]:
    """Returns a warning for each field of `names` that `data` gives, unless it is empty or in `defaults`.

    It is for supported fields that have no effect on the request at hand, such as a `context` for a key that
    is not derived. Vault accepts such fields and its clients send them, so they are not refused.
    """
    return [
        f"{name} was ignored, since {reason}"
        for name in names.split()
        if data.get(name) and data[name] != defaults.get(name)
    ]
