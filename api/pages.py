"""What people look at in a browser: the page of the registry, the description of the API, and the page that shows it.

A page is a file of HTML, one of CSS and ES modules: no build step, nothing from elsewhere. Its policy allows what comes
from this node alone, and no text that is turned into HTML (trusted types). Browsers ask each time whether a file is
still the same, so that after an upgrade no old module meets a new one.
"""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec
from aiohttp import hdrs, web

from discovery.api.request.context import JSON, Call
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import codec
from discovery.errors import NotFound

FOLDER: Final = Path(__file__).parent
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
MEDIA: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_CACHE_5_MINUTES: Final = "max-age=300"
_REVALIDATE: Final = "no-cache"


class Page(msgspec.Struct, frozen=True):
    """A file that is served as it is."""

    name: str
    file: str
    path: str

    @property
    def media(self) -> str:
        """Its type."""
        return MEDIA[Path(self.file).suffix]

    @property
    def route(self) -> Route:
        """Where it is: open to everybody, it holds nothing of the registry."""

        async def get(call: Call) -> web.Response:
            """A page for people, or a file of it."""
            return _file_response(call, self.file)

        return Route(
            self.name,
            self.path,
            {"GET": Endpoint(get, "plain", responses={200: bytes}, media=self.media, permission="open")},
        )


async def ui_file(call: Call) -> web.Response:
    """``GET /ui/{file}``: a module, the style or the icon of the page."""
    file = f"ui/{call.parameters['file']}"
    if file not in _ui_files():
        raise NotFound("no such file of the page /ui")
    return _file_response(call, file)


async def redirect_to_ui(call: Call) -> web.Response:
    """``GET /``: to the page, for who types the address of a node alone."""
    return call.app.respond(302, None, "", {hdrs.LOCATION: "ui"})


@cache
def _ui_files() -> frozenset[str]:
    return frozenset(f"ui/{path.name}" for path in (FOLDER / "ui").iterdir() if path.suffix in MEDIA)


def _file_response(call: Call, file: str) -> web.Response:
    """The file, or 304 to who has it (RFC 9110 section 13.1.2)."""
    data, tag = _file(file)
    headers: dict[str, str] = {
        hdrs.CONTENT_SECURITY_POLICY: POLICY,
        hdrs.CACHE_CONTROL: _REVALIDATE,
        hdrs.ETAG: tag,
        "Referrer-Policy": "no-referrer",
    }
    if tag in call.request.headers.get(hdrs.IF_NONE_MATCH, ""):
        return call.app.respond(304, None, "", headers)
    return call.app.respond(200, data, f"{MEDIA[Path(file).suffix]}; charset=utf-8", headers)


@cache
def _file(name: str) -> tuple[bytes, str]:
    data = (FOLDER / name).read_bytes()
    return data, f'"{hashlib.blake2b(data, digest_size=12).hexdigest()}"'


async def openapi(call: Call) -> web.Response:
    """``GET /openapi.json``: the API in OpenAPI 3.1."""
    return call.app.respond(200, _described(), JSON, {hdrs.CACHE_CONTROL: _CACHE_5_MINUTES})


@cache
def _described() -> bytes:
    from discovery.api.openapi import document  # the table of routes names this handler
    from discovery.api.routes import ROUTES

    return codec.encode(document(ROUTES))


ROUTES: Final = (
    Route(
        "openapi",
        "/openapi.json",
        {"GET": Endpoint(openapi, "plain", responses={200: dict[str, Any]}, permission="open")},
    ),
    Page("docs", "docs/docs.html", "/docs").route,
    Page("docs_css", "docs/docs.css", "/docs/docs.css").route,
    Page("docs_js", "docs/docs.js", "/docs/docs.js").route,
    Page("ui", "ui/ui.html", "/ui").route,
    Route(
        "ui_file",
        "/ui/{file}",
        {"GET": Endpoint(ui_file, "plain", responses={200: bytes}, media="text/javascript", permission="open")},
    ),
    Route("front", "/", {"GET": Endpoint(redirect_to_ui, "plain", responses={302: None}, permission="open")}),
)
