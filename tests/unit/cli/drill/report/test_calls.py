"""The measures of the scenarios that make calls."""

import pytest

from discovery.cli.drill.report.evaluation import Limits, Observations, evaluate
from discovery.cli.drill.report.observations import Call, CallObservations, Span, WriteAttempt

FAILOVER = [Call(1, True), Call(4, True), Call(4.5, True, "timeout"), Call(6, True, "timeout"), Call(7)]


def measures(scenario, seen, attempts=()):
    observations = Observations(Span(0, 10), attempts, calls=[seen])
    return {measure.key: measure for measure in evaluate(scenario, observations, Limits())}


def test_failover_counts_from_the_last_answer_of_the_victim():
    found = measures("host-loss", CallObservations(FAILOVER, fault=2, victim_left=True))
    assert found["failover"].value == 2
    assert found["failed_calls"].value == 2
    assert all(measure.ok for measure in found.values())


@pytest.mark.parametrize(
    ("call", "key"),
    [
        (Call(5, error="refused"), "unexpected_failed_calls"),
        (Call(0.5, True, "refused"), "unexpected_failed_calls"),
        (Call(5, True, stranger="db"), "misdirected_calls"),
    ],
)
def test_call_that_the_death_does_not_excuse_is_a_violation(call, key):
    assert not measures("host-loss", CallObservations([*FAILOVER, call], fault=2, victim_left=True))[key].ok


def test_only_a_write_within_the_lost_quorum_is_a_violation():
    attempts = [WriteAttempt("inside", b"", 3, 4, 200), WriteAttempt("waited", b"", 7, 9, 200)]
    found = measures("quorum-loss", CallObservations(no_quorum=Span(2, 8), write_outage=Span(1, 9)), attempts)
    assert found["minority_writes"].detail == "inside"
    assert found["write_gap"].value == 1


@pytest.mark.parametrize(
    ("fields", "detail"),
    [
        ({}, "discovery settings --service-addresses"),
        ({"has_service_address": True}, "it had a service address"),
        ({"address_failure": "port in use"}, "port in use"),
    ],
)
def test_client_that_resolves_once_is_reported_separately_and_fails_no_scenario(fields, detail):
    once_calls = [Call(1), Call(5, error="refused"), Call(6, stranger="db")]
    found = measures("host-loss", CallObservations(FAILOVER, 2, True, once_calls=once_calls, **fields))
    assert found["once_calls"].value == 3
    assert found["failed_once_calls"].value == 2
    assert detail in found["failed_once_calls"].detail
    assert found["calls"].value == len(FAILOVER)
    assert all(measure.ok for measure in found.values())


def test_service_address_that_missed_the_victim_is_not_reported_as_a_success():
    seen = CallObservations(FAILOVER, 2, True, once_calls=[Call(1), Call(5)], has_service_address=True)
    assert "shows nothing" in measures("host-loss", seen)["failed_once_calls"].detail
