"""Warns of hooks that lose events, lag, or have no standby node, and reports metrics by hook."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from aspenfs.monitoring import conditions
from aspenfs.monitoring.warnings import RecentLosses, first_few, format_counts, ranked_names
from aspenfs.seams import Clock

LAGGING_S: Final = 30
EXPIRING_PERCENT: Final = 50  # of the journal: by age three and a half days, which is more than a weekend

_Hooks = Mapping[str, Mapping[str, Any]]  # the description of each hook, by its name


def _paused_by_restore(names: Sequence[str]) -> conditions.Finding | None:
    if not names:
        return None
    cause = f"hooks are paused, because this cluster was restored from a backup: {first_few(names)}"
    advice = f"if it has replaced the original, run `aspen hook resume {' '.join(names)}`"
    return conditions.HOOKS_RESTORED(cause, advice, subject=conditions.HOST)


def _dead_letters(hooks: _Hooks) -> conditions.Finding | None:
    dead = {name: hook["dead"] for name, hook in hooks.items()}
    names = ranked_names(dead)
    if not names:
        return None
    cause = f"hooks have dead letters: {format_counts(dead)}"
    advice = (
        f"`aspen hook dead {names[0]}` shows why; `aspen hook redrive {names[0]}` tries again, and "
        f"`aspen hook discard {names[0]}` discards them; with --wait-for-receiver, an outage causes no dead "
        "letters for a webhook or forward"
    )
    return conditions.HOOK_DEAD_LETTERS(cause, advice, subject=conditions.HOST)


def _failing(hooks: _Hooks) -> conditions.Finding | None:
    names = [name for name, hook in hooks.items() if hook["state"] == "retrying" and not _is_throttled(hook)]
    if not names:
        return None
    cause = f"hook deliveries are failing: {first_few(names)}"
    advice = f"`aspen hook history {names[0]}` shows why; fix the receiver, and the next retry will succeed"
    return conditions.HOOK_FAILING(cause, advice, subject=conditions.HOST)


def _waiting(hooks: _Hooks) -> conditions.Finding | None:
    names = [name for name, hook in hooks.items() if hook["state"] == "waiting" and not _is_throttled(hook)]
    if not names:
        return None
    cause = f"hooks are waiting for their receivers: {first_few(names)}"
    advice = (
        f"`aspen hook history {names[0]}` shows why; when the receiver is back, it gets the events in order"
    )
    return conditions.HOOK_WAITING(cause, advice, subject=conditions.HOST)


def _expiring(hooks: _Hooks) -> conditions.Finding | None:
    percents = {name: hook["journal_percent"] for name, hook in hooks.items()}
    names = [name for name in ranked_names(percents) if percents[name] >= EXPIRING_PERCENT]
    if not names:
        return None
    listed = first_few([f"{name} ({percents[name]}%, {hooks[name]['state']})" for name in names])
    cause = f"pending events of hooks are close to the journal's age or size limit: {listed}"
    advice = "at 100% the oldest are lost; `aspen hook list` shows the cause: fix it, or resume the hook"
    return conditions.HOOK_EVENTS_EXPIRING(cause, advice, subject=conditions.HOST)


def _gaps(recent_gaps: Mapping[str, int]) -> conditions.Finding | None:
    if not recent_gaps:
        return None
    cause = f"hooks have missed events: {format_counts(recent_gaps)}"
    advice = (
        "those events are no longer kept: bring the receivers up to date by other means; "
        "this warning clears a day after the last gap"
    )
    return conditions.HOOK_GAPS(cause, advice, subject=conditions.HOST)


def _lagging(hooks: _Hooks) -> conditions.Finding | None:
    lags_s = {name: hook["lag_ms"] // 1000 for name, hook in hooks.items()}
    names = [name for name in ranked_names(lags_s) if lags_s[name] >= LAGGING_S]
    if not names:
        return None
    lagging = first_few([f"{name} ({lags_s[name]:,} s, {hooks[name]['state']})" for name in names])
    advice = f"`aspen hook history {names[0]}` shows how long its attempts take, and why they fail"
    if hooks[names[0]]["state"] == "paused":
        advice = f"`aspen hook resume {names[0]}` delivers the pending events"
    return conditions.HOOK_LAGGING(f"hooks are lagging: {lagging}", advice, subject=conditions.HOST)


def _no_standby(hooks: _Hooks) -> conditions.Finding | None:
    # `no_standbys` maps each other member that cannot take over to its reason. It is empty on a single node
    # and for a hook without an owner, which get no warning.
    names = [name for name, hook in hooks.items() if hook["no_standbys"] and not hook["standbys"]]
    if not names:
        return None
    cause = f"hooks have no standby: {first_few(names)}"
    advice = "no other node could take them over: `aspen hook list` gives the reasons"
    return conditions.HOOK_WITHOUT_STANDBY(cause, advice, subject=conditions.HOST)


def _is_throttled(hook: Mapping[str, Any]) -> bool:
    # A chat's rate limit is routine, and a warning would go to that same chat. If it lasts, the hook lags.
    return hook.get("error") == "HTTP 429"


class HooksMonitor:
    def __init__(
        self,
        described: Callable[[], Sequence[Mapping[str, Any]]],
        clock: Clock,
        paused_by_restore: Callable[[], list[str]] = lambda: [],
        last_gap_ns: Callable[[str], int] = lambda _: 0,
    ) -> None:
        """Takes in `described` a function that returns `HookScheduler.describe` of each hook."""
        self._described = described
        self._recent = RecentLosses(clock)
        self._paused_by_restore = paused_by_restore
        self._last_gap_ns = last_gap_ns

    def warnings(self) -> list[conditions.Finding]:
        """Returns one finding for each kind of trouble that any hook has."""
        hooks = {hook["name"]: hook for hook in self._described()}
        gaps = self._recent.among(
            {name: hook["gaps"] for name, hook in hooks.items()},
            {name: self._last_gap_ns(name) for name in hooks},
        )
        troubles = (
            _paused_by_restore(self._paused_by_restore()) if hooks else None,
            _dead_letters(hooks),
            _failing(hooks),
            _waiting(hooks),
            _expiring(hooks),
            _gaps(gaps),
            _lagging(hooks),
            _no_standby(hooks),
        )
        return [finding for finding in troubles if finding is not None]

    def series(self) -> dict[str, float]:
        series: dict[str, float] = {}
        for hook in self._described():
            label = f'{{hook="{hook["name"]}"}}'
            series[f"hook_lag_seconds{label}"] = hook["lag_ms"] / 1000
            series[f"hook_standbys{label}"] = len(hook["standbys"])
        return series
