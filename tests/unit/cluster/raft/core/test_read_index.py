"""Leadership confirmation rounds across membership changes."""

from discovery.cluster.raft.core.read_index import Confirmation, ConfirmationRounds

WAITER = Confirmation("token")


def round_acked_by(peer: str, majority: int) -> ConfirmationRounds:
    rounds = ConfirmationRounds(majority)
    rounds.enqueue(WAITER)
    assert rounds.start(commit=7)
    rounds.on_ack(peer, rounds.number)
    return rounds


def test_members_changed_discards_the_ack_of_a_removed_voter():
    """Without d, b and c are a majority: they could have elected a leader that d knows nothing about."""
    rounds = round_acked_by("d", majority=3)
    rounds.members_changed(frozenset("bc"), majority=2)
    assert rounds.finish() is None
    rounds.on_ack("b", rounds.number)
    assert rounds.finish() == (7, [WAITER])


def test_members_changed_keeps_other_acks_and_applies_the_new_majority():
    rounds = round_acked_by("b", majority=2)
    rounds.members_changed(frozenset("bcd"), majority=3)
    assert rounds.finish() is None
    rounds.on_ack("d", rounds.number)
    assert rounds.finish() == (7, [WAITER])
