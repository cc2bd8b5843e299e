"""The steps that replace the CA or the cluster secret on all nodes. No I/O.

Every node first *accepts* the new credential beside the old one, then *uses* it, and then *drops* the old one. No node
starts a phase until all have completed the one before, so any two nodes can connect at any time. Each node records its
phase with its files, and :func:`decide` derives the next step from the members' reports alone. A restored backup
therefore cannot contradict the files (docs/decisions/038-joining.md).
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final, Literal

import msgspec

from discovery.base.errors import Conflict

Credential = Literal["ca", "secret"]
Phase = Literal["accept", "use", "drop"]
Action = Literal["accept", "use", "drop", "finish"]

ACTIONS: Final[tuple[Action, ...]] = ("accept", "use", "drop", "finish")
NAMES: Final[dict[Credential, str]] = {"ca": "CA", "secret": "cluster secret"}
COMMANDS: Final[dict[Credential, str]] = {"ca": "discovery certs rotate", "secret": "discovery secret rotate"}
STEP_RPC: Final = "rotation.step"
"""The request that makes the leader take one step: a :class:`StepRequest`, answered with :class:`Progress`."""


def identify(key: bytes | None) -> str:
    """Return the public ID of a CA key or a secret."""
    return "none" if key is None else hashlib.sha256(b"discovery credential " + key).hexdigest()[:32]


class Rotation(msgspec.Struct, frozen=True):
    """The public state of a rotation on one node.

    Args:
        number: orders a rotation after the one that it follows at once.
        old, new: the IDs of the credentials.
        holders: the incarnations of the members that may have received the new one.
        phase: the last phase that this node has completed.
    """

    number: int
    old: str
    new: str
    holders: frozenset[str]
    phase: Phase = "accept"


class CredentialState(msgspec.Struct, frozen=True):
    """What a node's files say about one credential.

    Args:
        current: the ID of the credential in use.
        bundle: the digest of the CA certificates that it tells clients to trust; empty if it tells them none.
        obstacle: why it cannot take part, with the remedy. The text follows the node's ID.
        is_renewing: running services may still have identities of a CA that was just dropped.
    """

    incarnation: str
    current: str
    rotation: Rotation | None = None
    bundle: str = ""
    obstacle: str = ""
    is_renewing: bool = False


class Waiting(msgspec.Struct, frozen=True):
    """A host that holds up a rotation. ``reason`` follows its name in a sentence."""

    host: str
    reason: str
    remedy: str


class Step(msgspec.Struct, frozen=True):
    """The next step: ``action`` on ``nodes``, unless hosts are ``waiting``.

    Args:
        action: ``begin`` makes the leader create a new credential and accept it. ``distrust`` is not part of a
            rotation; see :func:`decide_distrust`.
        rotation: the rotation to continue or, for ``begin``, to create; ``new`` is then empty.
        source: a node that has the new credential.
    """

    action: Action | Literal["begin", "done", "distrust"]
    nodes: tuple[str, ...] = ()
    rotation: Rotation | None = None
    source: str = ""
    waiting: tuple[Waiting, ...] = ()


class StepRequest(msgspec.Struct, frozen=True):
    """A request for one step. ``replace`` is the ID of the credential to replace; if empty, nothing changes.

    ``force`` begins a rotation even if it may lock out running edges. ``distrust`` asks for the step of
    :func:`decide_distrust` instead.
    """

    credential: Credential
    replace: str
    actor: str
    force: bool = False
    distrust: bool = False


class Progress(msgspec.Struct, frozen=True):
    """The state of a rotation.

    Args:
        replace: the ID of the credential that is being replaced; empty until every node has responded.
        phase: what the nodes are doing.
        waiting: the hosts that hold it up.
        notes: side effects of this step, and what is left for the operator to do.
    """

    replace: str
    phase: Literal["begin", "accept", "use", "drop", "finish", "done"]
    waiting: tuple[Waiting, ...] = ()
    notes: tuple[str, ...] = ()


def being_replaced(leader: str, reports: Mapping[str, CredentialState]) -> str:
    """Return the ID of the credential that a command must replace, which continues a rotation in progress."""
    rotation = _newest(reports)
    return reports[leader].current if rotation is None else rotation.old


def decide(replace: str, leader: str, reports: Mapping[str, CredentialState], agents: Mapping[str, str]) -> Step:
    """Return the next step towards a cluster that no longer accepts the credential ``replace``.

    Args:
        reports: by ID, from every member.
        agents: by name, the digest of the CA certificates of each live host that follows the cluster's.
    """
    members = frozenset(report.incarnation for report in reports.values())
    rotation = _newest(reports)
    if rotation is None:
        if all(report.current != replace for report in reports.values()):
            return Step("done")
        return Step("begin", (leader,), Rotation(1, replace, "", members))
    completed = {node: _completed(report, rotation) for node, report in reports.items()}
    action = ACTIONS[min(completed.values())]
    nodes = tuple(sorted(node for node, count in completed.items() if count == min(completed.values())))
    rotation = msgspec.structs.replace(rotation, holders=members.union(*_holders(reports, rotation)))
    if action == "finish" and rotation.holders != members:  # a node was removed, and may know the new credential
        return Step("begin", (leader,), Rotation(rotation.number + 1, rotation.new, "", members))
    if action in ("use", "finish") and (waiting := _outdated(reports, agents)):
        return Step("accept" if action == "use" else "drop", waiting=waiting)
    source = min(node for node, count in completed.items() if 0 < count < len(ACTIONS))
    return Step(action, nodes, rotation, source)


def decide_distrust(reports: Mapping[str, CredentialState], *, force: bool) -> Step:
    """Return the step that makes services stop trusting the former CAs. ``force`` does not wait for them to renew.

    Raises:
        Conflict: a rotation is in progress.
    """
    if _newest(reports) is not None:
        raise Conflict(f"the old CA is still in use: finish its rotation with `{COMMANDS['ca']}`, then repeat this")
    if not force and any(report.is_renewing for report in reports.values()):
        remedy = "this takes up to 30 s after a rotation; --force does not wait, and may fail calls meanwhile"
        return Step("distrust", waiting=(Waiting("the services", "are renewing their identities", remedy),))
    return Step("distrust", tuple(sorted(reports)))


def _newest(reports: Mapping[str, CredentialState]) -> Rotation | None:
    rotations = [report.rotation for report in reports.values() if report.rotation is not None]
    return max(rotations, key=lambda item: (item.number, ACTIONS.index(item.phase), item.new), default=None)


def _completed(report: CredentialState, rotation: Rotation) -> int:
    """Return how many of :data:`ACTIONS` a node has completed."""
    if report.rotation is None:
        return len(ACTIONS) if report.current == rotation.new else 0
    return ACTIONS.index(report.rotation.phase) + 1 if report.rotation.new == rotation.new else 0


def _holders(reports: Mapping[str, CredentialState], rotation: Rotation) -> Sequence[frozenset[str]]:
    own = (report.rotation for report in reports.values())
    return [item.holders for item in own if item is not None and item.new == rotation.new]


def _outdated(reports: Mapping[str, CredentialState], agents: Mapping[str, str]) -> tuple[Waiting, ...]:
    bundles = {report.bundle for report in reports.values() if report.bundle}
    remedy = "this takes a few seconds; if it does not end, see that host's log"
    names = sorted(name for name, bundle in agents.items() if bundles and bundle not in bundles)
    return tuple(Waiting(name, "has not stored the current CA certificates yet", remedy) for name in names)
