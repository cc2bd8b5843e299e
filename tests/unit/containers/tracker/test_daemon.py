"""The container process's side of the link to its daemon."""

import pytest
from aiohttp import web

from discovery.client.protocol import Unreachable
from discovery.containers.link import API_SOCKET, short_path
from discovery.containers.tracker.daemon import Daemon


async def test_failure_to_connect_names_the_daemon_and_no_url(tmp_path):
    async with Daemon(tmp_path, lambda: None).client as client:
        with pytest.raises(Unreachable, match=r"^this host's daemon: "):
            await client.send("GET", "/api/v1/instances")


@pytest.mark.parametrize("status", [403, 503])
async def test_refusal_names_the_daemon_and_no_url(tmp_path, status):
    async def refuse(request):
        return web.json_response({"detail": "no"}, status=status)

    runner = web.ServerRunner(web.Server(refuse))
    await runner.setup()
    with short_path(tmp_path) as directory:
        await web.UnixSite(runner, str(directory / API_SOCKET)).start()
        async with Daemon(directory, lambda: None).client as client:
            with pytest.raises(Unreachable, match=r"^this host's daemon: "):
                await client.list_instances("a=b")
    await runner.cleanup()
