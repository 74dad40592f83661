"""What is said of a cluster's health: who is lost, whether writes continue, what to do."""

from typing import Any

import pytest

from aspenfs.cluster.members.overview import certificate_problem, problems, quorum
from aspenfs.cluster.raft.types import Configuration
from aspenfs.host.state_directory.refusals import COPIED, EXPIRED, OLD_COPY, OUTDATED

DAY_NS = 86_400 * 1_000_000_000
NOW_NS = 50 * 365 * DAY_NS


def row(node: int, state: str) -> dict[str, Any]:
    return {
        "id": node,
        "name": f"n{node}",
        "role": "voter",
        "state": state,
        "lag": 0,
        "addresses": [],
        "since_ns": None,
    }


@pytest.mark.parametrize(
    ("configuration", "reached", "lost", "held"),
    [
        (Configuration((1,)), {1}, (), True),
        (Configuration((1, 2)), {1}, (2,), False),
        (Configuration((1, 2, 3)), {1, 2}, (3,), True),
        (Configuration((1, 2, 3)), {1}, (2, 3), False),
        (Configuration((1, 2, 3, 4)), {1, 2}, (3, 4), False),
        (Configuration((1, 2, 3), learners=(4,)), {1, 4}, (2, 3), False),
        (Configuration((1, 2, 3), outgoing=(1, 4, 5)), {1, 2, 3}, (4, 5), False),  # each half needs its own
        (Configuration((1, 2, 3), outgoing=(1, 4, 5)), {1, 2, 4}, (3, 5), True),
    ],
)
def test_a_quorum_is_a_majority_of_each_half(
    configuration: Configuration, reached: set[int], lost: tuple[int, ...], held: bool
) -> None:
    assert quorum(configuration, reached)[1:] == (lost, held)


def test_a_node_alone_and_a_whole_cluster_have_no_problems() -> None:
    assert problems([row(1, "here")], Configuration((1,)), 1, 1, NOW_NS) == []
    rows = [row(1, "here"), row(2, "connected"), row(3, "connected")]
    assert problems(rows, Configuration((1, 2, 3)), 2, 1, NOW_NS) == []


def test_a_voter_that_is_lost_is_named_and_writes_go_on() -> None:
    rows = [row(1, "here"), row(2, "connected"), row(3, "unreachable")]
    (problem,) = problems(rows, Configuration((1, 2, 3)), 1, 1, NOW_NS)
    assert problem.cause == "1 of 3 voters unreachable: n3; writes continue"
    assert "aspen member remove n3" in problem.advice


def test_the_advice_names_each_lost_voter() -> None:
    rows = [row(1, "here"), *(row(node, "connected" if node < 4 else "unreachable") for node in range(2, 6))]
    (problem,) = problems(rows, Configuration((1, 2, 3, 4, 5)), 1, 1, NOW_NS)
    assert "aspen member remove n4; aspen member remove n5," in problem.advice


def test_of_two_members_with_one_name_the_lost_one_is_named_by_its_id() -> None:
    """A disk was replaced, and its host has joined again under its name."""
    rows = [row(1, "here"), row(2, "unreachable") | {"name": "db"}, row(3, "connected") | {"name": "db"}]
    (problem,) = problems(rows, Configuration((1, 2, 3)), 1, 1, NOW_NS)
    assert problem.cause == "1 of 3 voters unreachable: db (2); writes continue"
    assert "aspen member remove 2," in problem.advice


def test_nobody_says_that_writes_go_on_before_there_is_a_leader() -> None:
    rows = [row(1, "here"), row(2, "connected"), row(3, "unreachable")]
    told = [problem.cause for problem in problems(rows, Configuration((1, 2, 3)), 0, 1, NOW_NS)]
    assert told == ["no leader", "1 of 3 voters unreachable: n3"]


def test_without_a_majority_that_is_the_only_problem_worth_telling() -> None:
    rows = [row(1, "here"), row(2, "unreachable"), row(3, "unreachable")]
    (problem,) = problems(rows, Configuration((1, 2, 3)), 0, 1, NOW_NS)
    assert problem.cause == "no quorum: 2 of 3 voters unreachable: n2, n3"
    assert "consistency=stale" in problem.advice


@pytest.mark.parametrize("lost", [(3,), (2, 3)])
@pytest.mark.parametrize(
    ("why", "code"),
    [("the text is for people", EXPIRED), ("its certificate is refused: certificate is not yet valid", "")],
)
def test_a_clock_that_keeps_a_member_out_is_named(lost: tuple[int, ...], why: str, code: str) -> None:
    refused = {"cause": why, "code": code, "refused": 1 if code else 0}
    rows = [
        row(node, "unreachable") | refused if node in lost else row(node, "connected") for node in (1, 2, 3)
    ]
    rows[0]["state"] = "here"
    (problem,) = problems(rows, Configuration((1, 2, 3)), 1, 1, NOW_NS)
    assert f"{why}; compare the clocks" in problem.advice
    assert "network" not in problem.advice


def test_a_cluster_without_a_leader_says_so_though_all_are_there() -> None:
    rows = [row(1, "here"), row(2, "connected"), row(3, "connected")]
    (problem,) = problems(rows, Configuration((1, 2, 3)), 0, 1, NOW_NS)
    assert problem.cause == "no leader"


def test_a_node_that_was_removed_is_told_so_and_nothing_else() -> None:
    rows = [row(1, "removed"), row(2, "unreachable"), row(3, "unreachable")]
    (problem,) = problems(rows, Configuration((2, 3)), 0, 1, NOW_NS)
    assert problem.cause == "this node was removed from the cluster"


def test_a_learner_that_is_lost_is_told_of_after_a_while_and_where_it_is_looked_for() -> None:
    configuration = Configuration((1,), learners=(2,))
    lost = {**row(2, "unreachable"), "addresses": ["192.0.2.2:7420"]}
    for since_ns in (None, NOW_NS - 1_000_000_000):
        assert problems([row(1, "here"), {**lost, "since_ns": since_ns}], configuration, 1, 1, NOW_NS) == []
    rows = [row(1, "here"), {**lost, "since_ns": NOW_NS - 20_000_000_000}]
    (problem,) = problems(rows, configuration, 1, 1, NOW_NS)
    assert problem.cause.startswith("the learner n2 is unreachable at 192.0.2.2:7420")
    assert "advertise=" in problem.advice
    assert "aspen member remove n2" in problem.advice


@pytest.mark.parametrize("code", [OLD_COPY, COPIED])
def test_a_node_that_is_refused_as_a_copy_is_told_so_and_nothing_else(code: str) -> None:
    why = "the text is for people"
    refused = row(2, "unreachable") | {"cause": f"node 1 was seen before: {why}", "code": code, "refused": 1}
    rows = [row(1, "here"), refused, row(3, "unreachable")]
    (problem,) = problems(rows, Configuration((1, 2, 3)), 0, 1, NOW_NS)
    assert problem.cause == f"this node is refused: n1 was seen before: {why}"
    assert "restarting it does not help" in problem.advice
    refused |= {"cause": f"node 2 was seen before: {why}", "refused": 2}  # this node refuses the other
    (problem,) = problems(rows, Configuration((1, 2, 3)), 0, 1, NOW_NS)
    assert problem.cause.startswith("no quorum")
    (problem,) = problems(
        [row(1, "here"), refused, row(3, "connected")], Configuration((1, 2, 3)), 3, 1, NOW_NS
    )
    assert problem.cause == "1 of 3 voters unreachable: n2; writes continue"
    assert problem.advice.startswith(f"n2 is refused: n2 was seen before: {why}. Start it from its original")


def test_whose_release_is_too_old_is_told_to_install_another() -> None:
    old = row(2, "unreachable") | {"cause": "install a release", "code": OUTDATED, "refused": 2}
    rows = [row(1, "here"), old, row(3, "connected")]
    (problem,) = problems(rows, Configuration((1, 2, 3)), 3, 1, NOW_NS)
    assert problem == ("1 of 3 voters unreachable: n2; writes continue", "n2 is refused: install a release")
    (problem,) = problems([row(1, "here"), old], Configuration((1, 2)), 0, 1, NOW_NS)
    assert problem == ("no quorum: 1 of 2 voters unreachable: n2", "n2 is refused: install a release")
    rows = [row(1, "unreachable") | {"cause": old["cause"], "code": OUTDATED, "refused": 2}, row(2, "here")]
    (problem,) = problems(rows, Configuration((1, 2)), 1, 2, NOW_NS)
    assert problem.cause == "this node is refused: install a release"
    assert problem.advice.startswith("install the release that the other members run on this host")


@pytest.mark.parametrize(
    ("left_ns", "told"),
    [(31 * DAY_NS, None), (3 * DAY_NS, "expires in 3 days"), (1, "expires in 1 days"), (-1, "has expired")],
)
def test_a_certificate_that_was_not_renewed_is_told_of(left_ns: int, told: str | None) -> None:
    problem = certificate_problem(10**18 + left_ns, 10**18)
    assert (problem.cause if problem else None) == (told and f"the certificate of this node {told}")
