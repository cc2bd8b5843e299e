"""The rules of prepared queries that the Consul API and the Consul DNS zone share: failover and templates. No I/O."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

_PLACEHOLDER: Final = re.compile(r"\$\$\{|\$\{([^}]*)(\}?)")
_MATCH_CALL: Final = re.compile(r"match\(\s*([0-9]{1,4})\s*\)")


class TemplateError(ValueError):
    """A template that cannot be rendered. The message is meant for the client that sent it."""


def failover_sites(
    nearest_n: int, datacenters: Iterable[str], mirrored: Collection[str], stale: Collection[str]
) -> list[str]:
    """Return the sites that a prepared query tries, in order, if it finds no local instance. Stale sites come last.

    Args:
        nearest_n: how many sites to try before ``datacenters``. Distances are unknown, so they are taken by name.
        datacenters: the result of :func:`failover_names`.
        mirrored: the mirrored sites. Other names are skipped.
    """
    nearest = sorted(mirrored, key=lambda site: (site in stale, site))[:nearest_n]
    listed = dict.fromkeys([*nearest, *(name for name in map(str.lower, datacenters) if name in mirrored)])
    return sorted(listed, key=lambda site: site in stale)


def failover_names(datacenters: Iterable[str], targets: Iterable[Mapping[str, str]]) -> tuple[str, ...]:
    """Return the datacenters that the ``Datacenters`` and ``Targets`` of a prepared query name."""
    return (*datacenters, *(target.get("Datacenter", "") for target in targets if not target.get("Peer")))


def render_template(text: str, *, name: str, prefix: str, groups: Sequence[str]) -> str:
    """Expand the placeholders in one field of a prepared query template. ``$${`` stands for ``${``.

    Args:
        name: the query name that the client used.
        prefix: the template's own name, with which ``name`` starts.
        groups: the match of the template's regular expression in ``name``, followed by its groups.

    Raises:
        TemplateError: for an unknown placeholder.
    """
    variables = {"name.full": name, "name.prefix": prefix, "name.suffix": name[len(prefix) :], "agent.segment": ""}

    def expand(placeholder: re.Match[str]) -> str:
        if placeholder[1] is None:
            return "${"
        expression = placeholder[1].strip() if placeholder[2] else ""
        if call := _MATCH_CALL.fullmatch(expression):
            return groups[int(call[1])] if int(call[1]) < len(groups) else ""
        if expression not in variables:
            raise TemplateError(
                f"invalid placeholder {placeholder[0][:60]!r}: "
                "use ${name.full}, ${name.prefix}, ${name.suffix} or ${match(N)}"
            )
        return variables[expression]

    return _PLACEHOLDER.sub(expand, text)
