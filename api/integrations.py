"""The routes of other systems' APIs. The application mounts them beside the native ones, by their facts alone."""

from __future__ import annotations

from typing import Final

from discovery.api.consul import routes as consul
from discovery.api.eureka import routes as eureka
from discovery.api.login import consul as consul_login

ROUTES: Final = (*consul.ROUTES, *eureka.ROUTES, *consul_login.ROUTES)
