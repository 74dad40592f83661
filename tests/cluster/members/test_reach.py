"""Which members are apart, which learner may vote, and who should lead. Nodes 3 and 4 are behind NAT."""

from aspenfs.cluster.members.reach import APART_S, Reach, describe_apart
from aspenfs.cluster.peers.network import LinkStates

NAME = "n{}".format
VIEWS = {
    1: LinkStates({2, 3, 4}, {3, 4}),
    2: LinkStates({1, 3, 4}, {3, 4}),
    3: LinkStates({1, 2}, set(), {4: APART_S}),
    4: LinkStates({1, 2}, set(), {3: APART_S}),
}


def seen_by(node):
    return Reach({each: VIEWS[each] for each in (node, *VIEWS[node].connected)})


def test_every_member_names_the_two_that_are_apart():
    assert [seen_by(node).apart() for node in VIEWS] == [[(3, 4)]] * 4
    assert (seen_by(4).find_relay(4, 3), seen_by(4).find_relay(4, 2)) == (1, None)


def test_a_member_that_is_down_or_has_just_started_is_not_apart():
    assert not Reach({1: LinkStates({3}, {3}, {4: 60}), 3: LinkStates({1}, set(), {4: 60})}).apart()
    assert not Reach(VIEWS | {4: LinkStates({1, 2}, set(), {3: 0})}).apart()


def test_a_hidden_learner_votes_only_if_it_reaches_all_voters_and_makes_their_number_odd():
    for node in (1, 4):
        reach = seen_by(node)
        assert not reach.obstacle(4, [1, 2], NAME)
        assert "2 voters would survive no more failures than 1" in reach.obstacle(4, [1], NAME)
        assert "no connection with the voter n3" in reach.obstacle(4, [1, 3], NAME)
    assert "the voter n2" in Reach({1: VIEWS[1], 4: VIEWS[4]}).obstacle(4, [1, 2], NAME), "2 runs 0.2.0"


def test_another_learner_waits_only_for_a_running_voter_that_misses_it():
    leader, learner = LinkStates({2, 5}), LinkStates({1}, set(), {2: 9})
    assert Reach({1: leader, 2: LinkStates({1}, set(), {5: 0}), 5: learner}).obstacle(5, [1, 2], NAME)
    assert not Reach({1: leader, 2: LinkStates({1}), 5: learner}).obstacle(5, [1, 2], NAME), "2 lags"
    assert not Reach({1: LinkStates({5}), 5: learner}).obstacle(5, [1, 2], NAME), "2 is down"


def test_only_a_hidden_leader_that_misses_a_member_hands_over():
    assert seen_by(3).better_leader(3, [3, 1, 2]) == 1
    assert seen_by(1).better_leader(1, [1, 2, 3]) is None
    assert Reach({1: LinkStates({3}, {3}), 3: LinkStates({1})}).better_leader(3, [1, 3]) is None


def test_the_cost_depends_on_the_roles():
    for voters, leader, serious, cost in (
        ([1, 2, 3], 1, False, "files and locks pass between them more slowly"),
        ([1, 2, 4], 4, True, "n3 receives no changes and serves no requests while n4 is the leader"),
        ([1, 3, 4], 1, True, "the cluster survives fewer failures"),
        ([1, 3], 1, True, "n4 cannot reach a majority of the voters"),
    ):
        problem, is_problem = describe_apart((3, 4), [(3, 4)], voters, leader, NAME)
        assert cost in problem.cause
        assert is_problem == serious
