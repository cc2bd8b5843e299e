"""Explain the refused registrations of a service. Some clients, such as Eureka's, show no error. No I/O."""

from collections.abc import Iterator
from typing import Final

from discovery.api.schema.responses.refusals import RefusalView
from discovery.cli.explain import rivals
from discovery.cli.explain.facts import Facts, Finding

CODE: Final = "registration_refused"
LISTED_MAX: Final = 5


def diagnose(facts: Facts) -> Iterator[Finding]:
    """Yield the latest refusals, which are errors if the service has no instance, and the competing processes."""
    for refusal in facts.refusals[:LISTED_MAX]:
        subject = f"The registration of {refusal.id}" if refusal.id else "A registration"
        message = (
            f"{subject} from {refusal.client} was refused at {refusal.agent} {refusal.age:.0f} s ago "
            f"(status {refusal.status}, field {refusal.field}): {refusal.detail.removesuffix('.')}."
        )
        yield Finding("warning" if facts.instances else "error", CODE, message, _remedy(refusal, facts.target.path))
    for rival in facts.rivals[: rivals.LISTED_MAX]:
        message = f"Two live processes have the ID {rival.id}: {rivals.describe(rival)}."
        yield Finding("warning", rivals.CODE, message, f"Unless this is a restart, {rivals.REMEDY}.")


def _remedy(refusal: RefusalView, service: str) -> str:
    if refusal.field == "token":
        command = f"discovery tokens create NAME --allow register:{service}"
        return f"Give that client a token that may register the service: {command}"
    if refusal.field == "quota":
        return "Free some of that quota, or raise the limit. GET /api/v1/quotas shows what is in use."
    if refusal.field == "Host":
        return "Add that name to http.hosts, or let the client call an address."
    return f"Correct {refusal.field} in the configuration of that client, and restart it."
