"""Write the permission of every route into ``docs/reference/permissions.md``. Run by ``make man``."""

from collections.abc import Iterable
from typing import Final

from discovery.api.request.router import Route
from discovery.api.routes import ALL_ROUTES
from harness.dev.tree import ROOT

PAGE: Final = ROOT / "docs/reference/permissions.md"
_MARKER: Final = "<!-- `make man` generates the rest of this page. -->\n"


def _listing(routes: Iterable[Route]) -> str:
    """Return aligned columns, with one line for the methods of a route that need the same permission."""
    methods: dict[tuple[str, str, str], list[str]] = {}
    for route in routes:
        for method, endpoint in route.methods.items():
            scope = "" if endpoint.permission == "open" else endpoint.scope
            methods.setdefault((route.pattern, endpoint.permission, scope), []).append(method)
    rows = [("PERMISSION", "SCOPE", "METHODS", "PATH")]
    rows += [(permission, scope, ",".join(names), path) for (path, permission, scope), names in methods.items()]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows)


def with_routes(page: str) -> str:
    """Return the page with the current routes after its marker."""
    apis: dict[str, list[Route]] = {}
    for route in ALL_ROUTES:
        apis.setdefault(route.foreign_api or "Native", []).append(route)
    sections = (f"\n## {title} API\n\n```\n{_listing(routes)}\n```\n" for title, routes in apis.items())
    return page[: page.index(_MARKER)] + _MARKER + "".join(sections)


if __name__ == "__main__":
    PAGE.write_text(with_routes(PAGE.read_text()))
