"""A contract for import-linter (pyproject.toml): a feature imports only the features that it requires."""

from importlinter import Contract, ContractCheck, output

from aspenfs.features import records

PACKAGE = "aspenfs.features"


def violations(graph, features):
    """Yields a sentence for each folder without a record, and for each import that no record allows."""
    requires = {feature.name: feature.requires for feature in features}
    folders = sorted(child for child in graph.find_children(PACKAGE) if graph.find_children(child))
    for folder in folders:
        name = folder.rpartition(".")[2]
        if name not in requires:
            yield f"{folder}: no record in {PACKAGE}.MODULES has the name {name!r}"
            continue
        allowed = {folder, *(f"{PACKAGE}.{other}" for other in requires[name])}
        for module in sorted({folder, *graph.find_descendants(folder)}):
            for imported in sorted(graph.find_modules_directly_imported_by(module)):
                other = ".".join(imported.split(".")[:3])
                if other in folders and other not in allowed:
                    needed = other.rpartition(".")[2]
                    yield f"{module} imports {imported}, but {folder}.feature has no {needed!r} in `requires`"


class RequiredFeatures(Contract):
    def check(self, graph, verbose):
        found = list(violations(graph, records()))
        return ContractCheck(kept=not found, metadata={"violations": found})

    def render_broken_contract(self, check):
        for violation in check.metadata["violations"]:
            output.print_error(violation)
