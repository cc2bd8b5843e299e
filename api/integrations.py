"""The routes of other systems' APIs. The application mounts them beside the native ones, by their facts alone."""

from typing import Final

from discovery.integrations.consul import routes as consul
from discovery.integrations.eureka import routes as eureka
from discovery.integrations.login import consul as consul_login

ROUTES: Final = (*consul.ROUTES, *eureka.ROUTES, *consul_login.ROUTES)
