"""Finds the hooks that still wait for the former name of a renamed repository.

The command that renames it prints them, and the status warns of them until they are changed.
"""

from contextlib import suppress
from itertools import chain

from aspenfs import errors
from aspenfs.features.forge.api import Forge
from aspenfs.features.hooks.core import declaration
from aspenfs.features.hooks.core.registry import HookRegistry
from aspenfs.features.hooks.core.renames import stays_behind
from aspenfs.features.warnings import first_few
from aspenfs.host import conditions


class RenamedRepositories:
    def __init__(self, registry: HookRegistry, forge: Forge) -> None:
        self._registry = registry
        self._forge = forge
        # A cache for the status: the result of `_left_behind`, and the names and hooks that it was made from.
        self._cached_hooks: list[str] = []
        self._cached_version: object = None

    def _hooks(self) -> dict[str, declaration.HookDeclaration]:
        hooks = {}
        for name in self._registry.names():
            with suppress(errors.InvalidArgument):  # such a hook is reported as stranded
                hooks[name] = declaration.parse(self._registry.text(name))
        return hooks

    def left_by(self, former: str, new: str) -> list[str]:
        """Implements `Forge.hooks_left_by`."""
        return [name for name, hook in self._hooks().items() if stays_behind(hook, former, [new])]

    def warnings(self) -> list[conditions.Finding]:
        """Returns one finding that lists all hooks which wait for a former name, or none."""
        registry = self._registry
        hook_texts = {name: registry.text(name) for name in registry.names()}
        version = self._forge.names_version, hook_texts
        if version != self._cached_version:
            self._cached_hooks = self._left_behind()
            self._cached_version = version
        if not self._cached_hooks:
            return []
        cause = f"hooks still refer to the former name of a repository: {first_few(self._cached_hooks)}"
        advice = "write the new name into cluster/hooks/NAME.toml, and into the hook's script"
        return [conditions.HOOK_LEFT_BEHIND(cause, advice, subject=conditions.HOST)]

    def _left_behind(self) -> list[str]:
        """Describes each hook that selects a former name, and no present repository in the same way.

        So a hook for all of team/ is left out after team/app has moved away, as long as team/lib exists.
        """
        new_names = self._forge.renamed()  # by former name
        present_names = self._forge.names() if new_names else []
        return [
            f"{name} ({former} is now {new})"
            for name, hook in self._hooks().items()
            for former, new in new_names.items()
            if stays_behind(hook, former, chain([new], present_names))  # the likeliest match comes first
        ]
