"""Names the hooks that renamed repositories have left behind: to the rename, and in the status."""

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
        self._found: tuple[object, list[str]] = None, []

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
        """Leaves out a hook that still has other repositories, as that of a folder has."""
        forge = self._forge
        registry = self._registry
        version = forge.names_version, {name: registry.text(name) for name in registry.names()}
        if version != self._found[0]:
            formers = forge.renamed()
            names = forge.names() if formers else []
            left = [
                f"{name} ({former} is now {new})"
                for name, hook in self._hooks().items()
                for former, new in formers.items()
                if stays_behind(hook, former, chain([new], names))
            ]
            self._found = version, left
        cause = f"hooks wait for the former name of a repository: {first_few(self._found[1])}"
        advice = "write the new name into cluster/hooks/NAME.toml, and into the hook's script"
        return [conditions.HOOK_LEFT_BEHIND(cause, advice, subject=conditions.HOST)] if self._found[1] else []
