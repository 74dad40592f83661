"""Recognizes the calls of guards, which get a fault in every file of the package.

A *guard* is a function that each entrance must call: for the headroom, the majority's time, a right, or a
lost lock. Its own tests do not notice an entrance that leaves it out. Add the name of each new guard here.
"""

import ast
from pathlib import Path
from typing import Final

# These raise an error, and their callers use no result. A name with a dot also needs that receiver, which is
# written without a leading underscore, or as `()` for the result of a call.
REFUSING_GUARDS: Final = frozenset(
    (
        "headroom.admit",
        # Policies, tokens and logins
        *("().require", "authorizer.require", "authorizer.check", "caller.check", "target.check"),
        *("permit", "_permit", "_admit", "self._require", "check_enabled"),
        *("core.admit", "secrets.admit", "site.admit", "api.admit", "check_origin", "_check_may_disable"),
        *("require_auditor", "_require_host_root", "caller.require", "_permitted"),
        *("check_gains_nothing", "self._check_person", "_check_new_groups"),
        *("self.check_group_name", "unix_namesakes.check_group_name"),
        # Secrets
        *("require_change", "require_readable", "require_way", "_check_rollback"),
        *("_check_earlier_version", "_check_not_for_root", "check_copyable"),
        # Keys and files
        *("require_read", "require_write", "require_range", "require_removal", "require_path"),
        *("require_past_of", "check_mode", "check_owner", "check_permissions", "check_getattr"),
        *("check_touch", "_check_xattr", "_check_acl_change"),
        *("rights.check", "refuse_leased"),
        # Lost locks
        *("jobs.admit", "raise_if_stopped", "check_handle", "job_check", "_job_check", "_check_locks"),
        # Clients
        *("admission.admit", "call.check", "user.check", "check_removal", "_check_sticky", "_check_way_to"),
        *("check_certificate", "_check_same_exported_path", "check_earlier_writes"),
        # Shares and their pages
        *("refuse_share", "_check_gives_no_files", "check_contents"),
        *("_begin_change", "check_writable", "_check_unused"),
        # The forge
        *("view.admit", "mounted.admit", "part.admit", "visitor.confirm", "field.check", "check_admin"),
        *("check_reader", "_check_reader", "_check_reads", "_check_editor", "_check_merger", "_check_triage"),
        *("settings.check_change", "check_renames", "_check_may_update", "_check_usable"),
        *("_require_credentials", "_require_shown_repository"),
    )
)
# These are those of `aspenfs/state_machine/clocks/cluster_time.py`, which take a clock first.
CLOCK_GUARDS: Final = frozenset(("run_deletions", "run_renewals", "verdict_of", "compared", "agreed_clock"))
_CLOCK_MODULE: Final = "aspenfs.state_machine.clocks.cluster_time"


def is_refusing_guard(node: ast.expr) -> bool:
    """Whether an expression calls one of `REFUSING_GUARDS`."""
    match node.value if isinstance(node, ast.Await) else node:
        case ast.Call(func=ast.Attribute(value=receiver, attr=name)):
            return name in REFUSING_GUARDS or f"{_receiver_name(receiver)}.{name}" in REFUSING_GUARDS
        case ast.Call(func=ast.Name(id=name)):
            return name in REFUSING_GUARDS
    return False


def _receiver_name(node: ast.expr) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name.lstrip("_")
    return "()"


def imported_clock_guards(module: ast.Module) -> set[str]:
    """Returns the clock guards that a module imports. Elsewhere, `compared` is the name of other things."""
    names = set()
    for node in module.body:
        if isinstance(node, ast.ImportFrom) and node.module == _CLOCK_MODULE:
            names.update(alias.name for alias in node.names)
    return names & CLOCK_GUARDS


def possible_callers() -> list[str]:
    """Returns the package's files that mention a guard, which saves parsing the others."""
    words = {name.rpartition(".")[2] + "(" for name in REFUSING_GUARDS} | {_CLOCK_MODULE}
    files = []
    for path in sorted(Path("aspenfs").rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        if not path.is_relative_to("tools/simulator") and any(word in source for word in words):
            files.append(str(path))
    return files
