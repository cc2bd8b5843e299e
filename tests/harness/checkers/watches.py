"""Check that the events a watch client received, across all its connections, match what happened. No I/O.

The checker gets every event in the order in which the client read it, and the resume revision of each connection. It
detects gaps, duplicates, reordering, split groups and a wrong final state. The registry counts the versions of a key,
so each change proves that no earlier one is missing. An instance that is updated or removed must have been seen before.
"""

from collections.abc import Mapping
from typing import Any

ResourceId = tuple[str, ...]


class WatchViolation(AssertionError):
    """A watch delivered events that do not match what happened."""


class WatchChecker:
    """The checker for one watch client.

    Args:
        name: identifies the client in error messages.

    Attributes:
        resources: the state according to the events received.
        since: the revision of the last complete group, after which the client must resume.
        synced: whether the initial state has been received completely.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.resources: dict[ResourceId, Mapping[str, Any]] = {}
        self.since: int | None = None
        self.synced = False
        self.changes = self.connections = self.restarts = 0
        self.ends: dict[str, int] = {}
        self._group: list[Mapping[str, Any]] = []

    def connected(self, since: int | None) -> None:
        """Record a new connection that resumes after ``since``, or starts from the current state if it is ``None``."""
        self.connections += 1
        self._group = []
        if since is None:
            self.restarts += self.since is not None
            self.resources, self.since, self.synced = {}, None, False
        elif since != self.since:
            self._fail(f"resumed after {since}, but the last complete group was {self.since}")

    def receive(self, event: Mapping[str, Any]) -> None:
        """Process one event. Raises :class:`WatchViolation`."""
        kind = event["kind"]
        if kind in ("put", "delete"):
            self._on_change(event)
        elif self._group and kind != "end":
            self._fail(f"{kind} in the middle of revision {self._group[0]['revision']}")
        elif kind == "end":
            self._on_end(event)
        elif kind in ("synced", "progress"):
            if self.since is not None and event["revision"] < self.since:
                self._fail(f"{kind} went back from {self.since} to {event['revision']}")
            self.since = event["revision"]
            self.synced |= kind == "synced"
        else:
            self._fail(f"unknown event kind {kind}")

    def _on_end(self, event: Mapping[str, Any]) -> None:
        """Check the resume revision of an ``end`` event. Resuming from it must neither repeat nor skip a change."""
        self.ends[event["reason"]] = self.ends.get(event["reason"], 0) + 1
        revision = event["revision"]
        if revision < (self.since or 0) or (self._group and revision >= self._group[0]["revision"]):
            self._fail(f"end event has revision {revision}, but the last complete group was {self.since}")
        if self.since is not None:
            self.since = revision
        self._group = []

    def _on_change(self, event: Mapping[str, Any]) -> None:
        revision = event["revision"]
        if self._group and revision != self._group[0]["revision"]:
            self._fail(f"revision {revision} in the middle of {self._group[0]['revision']}")
        if self.since is not None and revision <= self.since:
            self._fail(f"revision {revision} after {self.since}")
        self._group.append(event)
        if not event.get("more"):
            for change in self._group:
                self._apply(change)
            self._group = []
            self.since = revision

    def _apply(self, event: Mapping[str, Any]) -> None:
        self.changes += 1
        resource, previous = resource_id(event), self.resources.get(resource_id(event))
        if event["kind"] == "delete":
            if previous is None and self.synced:
                self._fail(f"{resource} was removed at {event['revision']} but did not exist")
            self.resources.pop(resource, None)
            return
        if resource[0] == "key":
            self._check_key(resource, event, previous)
        elif resource[0] == "instance":
            self._check_instance(resource, event, previous)
        self.resources[resource] = event

    def _check_key(self, resource: ResourceId, event: Mapping[str, Any], previous: Mapping[str, Any] | None) -> None:
        if previous is not None and (event["create_revision"], event["version"]) != (
            previous["create_revision"],
            previous["version"] + 1,
        ):
            self._fail(
                f"{resource} went from version {previous['version']} to {event['version']} at {event['revision']}"
            )
        if previous is None and self.synced and event["version"] != 1:
            self._fail(f"{resource} first appeared with version {event['version']} at {event['revision']}")

    def _check_instance(
        self, resource: ResourceId, event: Mapping[str, Any], previous: Mapping[str, Any] | None
    ) -> None:
        instance = event["instance"]
        if instance["revision"] != event["revision"]:
            self._fail(f"{resource} with revision {instance['revision']} arrived in revision {event['revision']}")
        created = previous["instance"]["created_revision"] if previous is not None else event["revision"]
        if (previous is not None or self.synced) and instance["created_revision"] != created:
            self._fail(f"{resource} at {event['revision']} has an unexpected created_revision")

    def assert_matches(self, expected: Mapping[ResourceId, int]) -> None:
        """Compare the state with the expected revision of each resource. Raises :class:`WatchViolation`."""
        actual = {resource: event["revision"] for resource, event in self.resources.items()}
        if actual != dict(expected):
            differences = sorted(set(actual.items()) ^ set(expected.items()))[:6]
            self._fail(
                f"has {len(actual)} resources at {self.since}, expected {len(expected)}; differing: {differences}"
            )

    def _fail(self, text: str) -> None:
        raise WatchViolation(f"{self.name}, connection {self.connections}: {text}")


def resource_id(event: Mapping[str, Any]) -> ResourceId:
    """Return the ID of the resource that an event changes."""
    if event["resource"] == "key":
        return ("key", event["key"])
    return (event["resource"], event["namespace"], event["service"], event.get("id", ""))
