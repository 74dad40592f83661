"""Says which group a role's `@NAME` admits, also where a Unix group and a group of people have that name."""

from collections.abc import Callable, Iterable

from aspenfs.features.access.core.identity.former_names import FormerNames, OwnedName, unix_form
from aspenfs.features.forge.core.policy import RepositorySettings


def roles_of(
    group_id: str, all_settings: Iterable[RepositorySettings], names: FormerNames
) -> list[tuple[str, str]]:
    """Returns each repository that lists a group of people, with that list's title, such as "writers"."""
    return [
        (settings.name, title)
        for settings in all_settings
        for title, entry in settings.entries()
        if entry.startswith("@") and names.id_of(entry) == group_id
    ]


def notes(settings: RepositorySettings, names: FormerNames, is_known: Callable[[str], bool]) -> list[str]:
    """Returns a sentence for each such role. `is_known` tells whether this host has an `@unix:NAME`."""
    index = names.index
    sentences = []
    for title, entry in settings.entries():
        group = names.id_of(entry) if entry.startswith("@") else ""
        if not group or not is_known(unix_form(entry)):
            continue
        if group in index.local_groups([entry[1:]]):  # it has the members of the Unix group
            continue
        role = f"{entry} among the {title} of {settings.name}"
        if isinstance(entry, OwnedName):
            sentences.append(f"{role} is the group of people: write {unix_form(entry)} for the Unix group")
        elif entry == f"@{index.name_of(group)}":  # without an owner, it matches only in this spelling
            advice = (
                f"write {unix_form(entry)} for the Unix group, or remove it and add it again for the people"
            )
            if not index.tells_groups_apart:
                advice = f"when all members are upgraded, {advice}"
            sentences.append(f"{role} admits both the group of people and the Unix group: {advice}")
    return list(dict.fromkeys(sentences))
