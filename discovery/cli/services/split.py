"""The arguments and the report of ``discovery service split``. No I/O."""

import difflib
import re
import shlex
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import click
import msgspec

from discovery.api.schema.responses.services import SettingsView
from discovery.base import limits
from discovery.base.traffic import selection
from discovery.base.traffic.selection import RuleName
from discovery.client.instance import Instance
from discovery.client.service_state import ServiceSettings, ServiceState

SIMILARITY_MIN: Final = 0.7  # "gren" resembles "green", but "v3" does not resemble "v2"
TAGS_SHOWN_MAX: Final = 5
_PERCENT: Final = re.compile(r"(?=\.?\d)(\d{0,3})(?:\.(\d{0,2})0*)?%?", re.ASCII)


class Row(NamedTuple):
    """One tag of a split: its share and the traffic that it gets now, in percent, and its ready instances."""

    tag: str
    share: float
    ready: int
    traffic: float


class SplitEffect(NamedTuple):
    """The effect of a split on the current instances."""

    rows: list[Row]
    warnings: list[str]


def parse(pairs: Iterable[str]) -> dict[str, float]:
    """Parse ``TAG=PERCENT`` arguments to the ``split`` of the API. Raises :class:`click.UsageError`."""
    shares: dict[str, int] = {}
    for pair in pairs:
        tag, _, text = pair.rpartition("=")
        if not tag:
            raise click.UsageError(f"{pair!r} must be TAG=PERCENT, such as v1=90")
        if tag in shares:
            raise click.UsageError(f"the tag {tag!r} is given twice")
        match = _PERCENT.fullmatch(text)
        if match is None or (share := int(match[1] + (match[2] or "").ljust(2, "0"))) > limits.SPLIT_TOTAL:
            raise click.UsageError(f"the share in {pair!r} must be 0 to 100 percent, with at most two decimals")
        shares[tag] = share
    if (total := sum(shares.values())) != limits.SPLIT_TOTAL:
        raise click.UsageError(
            f"the shares add up to {selection.percent(total):g}%, not 100%; "
            "give every tag as a separate argument, such as v1=90 v2=10"
        )
    return {tag: selection.percent(share) for tag, share in shares.items()}


def format_split(split: Mapping[str, float]) -> str:
    """Format a split as the arguments that set it."""
    return " ".join(shlex.quote(f"{tag}={share:g}") for tag, share in split.items())


def command_line(service: str, split: Mapping[str, float]) -> str:
    """Return the command that sets a split, or clears it if it is empty."""
    separator = "-- " if any(tag.startswith("-") for tag in split) else ""
    return f"discovery service split {service} {separator}{format_split(split) or '--clear'}"


def report(service: str, settings: SettingsView, instances: Sequence[Instance]) -> SplitEffect:
    """Compare the split in a service's settings with its instances. Locality does not change the shares."""
    split = settings.split
    policy = ServiceSettings.from_json(msgspec.to_builtins(settings))
    state = ServiceState(service, instances, policy, selection.Position())
    groups = state.select((), None).groups
    is_applied = all(group.tag for group in groups)
    traffic = {group.tag: group.percent for group in groups} if is_applied else _percent_by_tag(groups[0].instances)
    ready = state.candidates()
    counts = Counter(tag for instance in ready for tag in set(instance.tags))
    rows = [Row(tag, share, counts[tag], traffic.get(tag, 0.0)) for tag, share in split.items()]
    if not instances:
        return SplitEffect(rows, [f"{service} has no instances; check the name with `discovery services`"])
    if not ready:
        return SplitEffect(rows, [f"{service} has no ready instance; run `discovery explain {service}` to see why"])
    known = {tag for instance in instances for tag in instance.tags}
    profiles = {selection.profile(instance, policy.policy) for instance in ready}
    idle = selection.idle(profiles)
    warnings = []
    for row in rows:
        if row.share and not row.traffic:
            causes = {idle.get(profile) for profile in profiles if row.tag in profile.tags}
            warnings.append(_unserved(row, is_applied, known, causes))
    if not is_applied:
        count = len(groups[0].instances)
        warnings.append(f"the split has no effect: traffic goes to all ready instances ({count}), with any tag")
    elif others := [instance for instance in ready if split.keys().isdisjoint(instance.tags)]:
        warnings.append(_left_out(others))
    return SplitEffect(rows, warnings)


def _percent_by_tag(instances: Sequence[Instance]) -> dict[str | None, float]:
    """Return the part of some instances that has each tag."""
    counts = Counter(tag for instance in instances for tag in set(instance.tags))
    return {tag: selection.percent(count, len(instances)) for tag, count in counts.items()}


def _unserved(row: Row, is_applied: bool, known: Collection[str], causes: Collection[RuleName | None]) -> str:
    """Return the warning for a tag that has a share but gets no traffic."""
    effect = f", so its {row.share:g}% go to the other tags" if is_applied else ""
    if row.tag in known:
        return f"the tag {row.tag!r} {selection.why_unserved(causes)}{effect}"
    return f"no instance has the tag {row.tag!r}{effect}"


def mistyped_tag(split: Mapping[str, float], instances: Sequence[Instance]) -> str:
    """Return why a split would send traffic where the user did not mean it to go, or an empty string.

    A share for a tag without instances is harmless while the other tags cover all instances, as before a canary starts.
    """
    known = {tag for instance in instances for tag in instance.tags}
    served = [tag for tag, share in split.items() if share]
    unknown = [tag for tag in served if tag not in known]
    if not instances or not unknown:
        return ""
    if unknown == served:
        effect = "all instances would get traffic"
    elif any(split.keys().isdisjoint(instance.tags) for instance in instances):
        effect = "its share would go to the other tags, and some instances would get none"
    else:
        return ""
    unused = {tag.lower(): tag for tag in sorted(known) if tag not in split}
    similar = difflib.get_close_matches(unknown[0].lower(), unused, 1, SIMILARITY_MIN)
    suggestion = f"; did you mean {unused[similar[0]]!r}?" if similar else ""
    return f"no instance has the tag {unknown[0]!r}, so {effect}{suggestion}"


def _left_out(instances: Sequence[Instance]) -> str:
    """Return the warning for ready instances that the split does not mention. A share of 0 is deliberate."""
    counts = Counter(tag for instance in instances for tag in instance.tags)
    tags = [repr(tag) for tag, _ in counts.most_common(TAGS_SHOWN_MAX)] + ["..."] * (len(counts) > TAGS_SHOWN_MAX)
    subject = "1 ready instance gets" if len(instances) == 1 else f"{len(instances)} ready instances get"
    return f"{subject} no traffic, for lack of a tag in the split (tags: {', '.join(tags) or 'none'})"
