"""The judge of watches: what one client was told, over all its connections, must be what happened.

Pure. It is fed every object in the order in which the client read it, and told when the client connected anew and after
which revision. It finds a gap, a change that comes twice, one out of order, a torn group and a wrong state: versions of
keys are counted by the registry, so each change of a key proves that none before it is missing, and what is registered
anew, or removed, must have been seen before.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

ResourceId = tuple[str, ...]


class WatchViolation(AssertionError):
    """A watch told what did not happen so."""


class WatchChecker:
    """Judges one client.

    Args:
        name: of the client, for people.

    Attributes:
        things: what there is by what was told.
        since: the revision to resume after: of the last whole group.
        whole: whether the first state has come whole.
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
        """A connection began that asked for what came after ``since``; ``None``: for the present state."""
        self.connections += 1
        self._group = []
        if since is None:
            self.restarts += self.since is not None
            self.resources, self.since, self.synced = {}, None, False
        elif since != self.since:
            self._fail(f"resumed after {since}, but the last whole group was {self.since}")

    def receive(self, one: Mapping[str, Any]) -> None:
        """The client read an object. Raises Wrong."""
        kind = one["kind"]
        if kind in ("put", "delete"):
            self._on_change(one)
        elif self._group and kind != "end":
            self._fail(f"{kind} in the middle of revision {self._group[0]['revision']}")
        elif kind == "end":
            self._on_end(one)
        elif kind in ("synced", "progress"):
            if self.since is not None and one["revision"] < self.since:
                self._fail(f"{kind} fell from {self.since} to {one['revision']}")
            self.since = one["revision"]
            self.synced |= kind == "synced"
        else:
            self._fail(f"an object of kind {kind}")

    def _on_end(self, one: Mapping[str, Any]) -> None:
        """It says after which revision to resume: nothing may be told twice then, or not at all."""
        self.ends[one["reason"]] = self.ends.get(one["reason"], 0) + 1
        revision = one["revision"]
        if revision < (self.since or 0) or (self._group and revision >= self._group[0]["revision"]):
            self._fail(f"the end says revision {revision}, the last whole group was {self.since}")
        if self.since is not None:
            self.since = revision
        self._group = []

    def _on_change(self, one: Mapping[str, Any]) -> None:
        revision = one["revision"]
        if self._group and revision != self._group[0]["revision"]:
            self._fail(f"revision {revision} in the middle of {self._group[0]['revision']}")
        if self.since is not None and revision <= self.since:
            self._fail(f"revision {revision} after {self.since}")
        self._group.append(one)
        if not one.get("more"):
            for change in self._group:
                self._apply(change)
            self._group = []
            self.since = revision

    def _apply(self, one: Mapping[str, Any]) -> None:
        self.changes += 1
        thing, known = resource_id(one), self.resources.get(resource_id(one))
        if one["kind"] == "delete":
            if known is None and self.synced:
                self._fail(f"{thing} is removed at {one['revision']}, but was not there")
            self.resources.pop(thing, None)
            return
        if thing[0] == "key":
            self._check_key(thing, one, known)
        elif thing[0] == "instance":
            self._check_instance(thing, one, known)
        self.resources[thing] = one

    def _check_key(self, thing: ResourceId, one: Mapping[str, Any], known: Mapping[str, Any] | None) -> None:
        if known is not None and (one["create_revision"], one["version"]) != (
            known["create_revision"],
            known["version"] + 1,
        ):
            self._fail(f"{thing} went from version {known['version']} to {one['version']} at {one['revision']}")
        if known is None and self.synced and one["version"] != 1:
            self._fail(f"{thing} is first seen in version {one['version']} at {one['revision']}")

    def _check_instance(self, thing: ResourceId, one: Mapping[str, Any], known: Mapping[str, Any] | None) -> None:
        instance = one["instance"]
        if instance["revision"] != one["revision"]:
            self._fail(f"{thing} of revision {instance['revision']} came at {one['revision']}")
        created = known["instance"]["created_revision"] if known is not None else one["revision"]
        if (known is not None or self.synced) and instance["created_revision"] != created:
            self._fail(f"{thing} at {one['revision']} is another than the one that was seen")

    def assert_matches(self, things: Mapping[ResourceId, int]) -> None:
        """Compare to what there is: each thing with the revision of its last change. Raises Wrong."""
        mine = {thing: one["revision"] for thing, one in self.resources.items()}
        if mine != dict(things):
            odd = sorted(set(mine.items()) ^ set(things.items()))[:6]
            self._fail(f"holds {len(mine)} things at {self.since} where there are {len(things)}; differing: {odd}")

    def _fail(self, text: str) -> None:
        raise WatchViolation(f"{self.name}, connection {self.connections}: {text}")


def resource_id(one: Mapping[str, Any]) -> ResourceId:
    """What a change is of."""
    if one["resource"] == "key":
        return ("key", one["key"])
    return (one["resource"], one["namespace"], one["service"], one.get("id", ""))
