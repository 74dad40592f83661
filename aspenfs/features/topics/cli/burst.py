"""Decides when `aspen topic consume --burst` has finished.

A burst waits for one verdict, by any worker, on each job that was due at its start. So it outlasts a worker
that dies, but it waits for no delay, no retry of a failed job, and no job that was published later.
"""

import shlex
from typing import TYPE_CHECKING

from aspenfs.client.topics import TopicClient
from aspenfs.console.output import Failure

if TYPE_CHECKING:
    from aspenfs.features.topics.core.next_jobs import NextJob, NextJobs


class Burst:
    """All workers of a command share one. Any thread may use it."""

    def __init__(self, link: TopicClient, group: str) -> None:
        self._group = group
        # Maps the lane and offset of each job seen so far to the attempt that it was due for at first sight.
        # That becomes None once the job has been seen delayed or failed.
        self._awaited_attempts: dict[tuple[int, int], int | None] = {}
        listing = self._next_jobs(link)
        self._ends = listing["ends"]
        self._dead_at_start = listing["dead"]

    def has_work(self, link: TopicClient) -> bool:
        listing = self._next_jobs(link)
        awaited = [job for job in listing["jobs"] if self._awaits(job)]  # it must see every job
        return bool(awaited) or listing["settling"]

    def _awaits(self, job: NextJob) -> bool:
        is_newer = job["offset"] >= self._ends[job["lane"]]
        if is_newer:
            return False
        place = job["lane"], job["offset"]
        due_attempt = job["attempt"] if job["due"] else None
        awaited_attempt = self._awaited_attempts.setdefault(place, due_attempt)
        if awaited_attempt and (due_attempt == awaited_attempt or job["timed_out"]):
            return True
        self._awaited_attempts[place] = None  # even when its delay or backoff has ended
        return False

    def check_none_fails(self, link: TopicClient) -> None:
        """Raises Failure if the group has jobs that are failing, or that it has given up meanwhile."""
        listing = self._next_jobs(link)
        names = shlex.join([link.topic, self._group])
        if failing := listing["failing"]:
            raise Failure(
                f"group {self._group} of {link.topic} has failing jobs ({failing})",
                advice=f"as root on a member, `aspen topic jobs {names} --failing` shows why. Fix the cause, "
                f"run `aspen topic retry {names} --all`, and repeat this command; "
                f"or give a job up with `aspen topic drop {names} JOB`",
                name="JobsFailing",
            )
        given_up = listing["dead"] - self._dead_at_start
        if given_up > 0:
            raise Failure(
                f"group {self._group} of {link.topic} has new dead letters ({given_up})",
                advice=f"as root on a member, `aspen topic dead {names}` shows them. Fix the cause, run "
                f"`aspen topic redrive {names}`, and repeat this command",
                name="JobsFailing",
            )

    def _next_jobs(self, link: TopicClient) -> NextJobs:
        listing: NextJobs = link.call("next_jobs", group=self._group).result
        return listing
