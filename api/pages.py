"""The web UI, the OpenAPI document and the API documentation page.

A page consists of HTML, CSS and ES modules, with no build step and no external resources. Its Content Security Policy
allows only this node as a source and forbids turning text into HTML (Trusted Types). Browsers revalidate every file, so
that old and new modules are never mixed after an upgrade.

All files are read at import time. A node that is still running after a new version was installed must not load the new
files.
"""

import hashlib
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

from aiohttp import hdrs, web

from discovery.api import openapi
from discovery.api.request.context import JSON, Call
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import codec
from discovery.base.errors import NotFound

FOLDER: Final = Path(__file__).parent
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
MEDIA: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_CACHE_5_MINUTES: Final = "max-age=300"
_REVALIDATE: Final = "no-cache"


def _load(path: Path) -> tuple[bytes, str]:
    """Return the content and ETag of a file."""
    data = path.read_bytes()
    return data, f'"{hashlib.blake2b(data, digest_size=12).hexdigest()}"'


_FILES: Final = {
    f"{folder}/{path.name}": _load(path)
    for folder in ("docs", "ui")
    for path in (FOLDER / folder).iterdir()
    if path.suffix in MEDIA
}


def _file_response(call: Call, file: str) -> web.Response:
    """Return the file, or 304 if the client has it (RFC 9110 section 13.1.2)."""
    data, etag = _FILES[file]
    headers: dict[str, str] = {
        hdrs.CONTENT_SECURITY_POLICY: POLICY,
        hdrs.CACHE_CONTROL: _REVALIDATE,
        hdrs.ETAG: etag,
        "Referrer-Policy": "no-referrer",
    }
    if etag in call.request.headers.get(hdrs.IF_NONE_MATCH, ""):
        return call.responses.build(304, None, "", headers)
    return call.responses.build(200, data, f"{MEDIA[Path(file).suffix]}; charset=utf-8", headers)


def _file_route(name: str, path: str, file: str) -> Route:
    """Return the route of a static file. It needs no token, because it contains no registry data."""

    async def get(call: Call) -> web.Response:
        """Get a web page or one of its files."""
        return _file_response(call, file)

    media = MEDIA[Path(file).suffix]
    return Route.of(name, path, GET=Endpoint(get, responses={200: bytes}, media=media, permission="open"))


async def ui_file(call: Call) -> web.Response:
    """Get a script, style sheet or icon of the web UI."""
    file = f"ui/{call.parameters['file']}"
    if file not in _FILES:
        raise NotFound("no such file in the web UI")
    return _file_response(call, file)


async def redirect_to_ui(call: Call) -> web.Response:
    """Redirect to the web UI."""
    return call.responses.build(302, None, "", {hdrs.LOCATION: "ui"})


def with_pages(api_routes: Sequence[Route]) -> tuple[Route, ...]:
    """Return ``api_routes`` followed by the routes of the pages. ``/openapi.json`` describes all of them."""

    @cache
    def document() -> bytes:
        return codec.encode(openapi.document(routes))

    async def get_openapi(call: Call) -> web.Response:
        """Get this API's description in OpenAPI 3.1."""
        return call.responses.build(200, document(), JSON, {hdrs.CACHE_CONTROL: _CACHE_5_MINUTES})

    description = Endpoint(get_openapi, responses={200: dict[str, Any]}, permission="open")
    asset = Endpoint(ui_file, responses={200: bytes}, media="text/javascript", permission="open")
    routes = (
        *api_routes,
        Route.of("openapi", "/openapi.json", GET=description),
        _file_route("docs", "/docs", "docs/docs.html"),
        _file_route("docs_css", "/docs/docs.css", "docs/docs.css"),
        _file_route("docs_js", "/docs/docs.js", "docs/docs.js"),
        _file_route("ui", "/ui", "ui/ui.html"),
        Route.of("ui_file", "/ui/{file}", GET=asset),
        Route.of("front", "/", GET=Endpoint(redirect_to_ui, responses={302: None}, permission="open")),
    )
    return routes
