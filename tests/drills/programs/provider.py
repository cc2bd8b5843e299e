"""A service that answers with its identity, and registers under an ID that other processes use too.

``provider.py CLIENT SERVICE ADDRESS PORT IDENTITY`` runs with the Python of ``.clients``. It takes the variables of the
script in ``docs/guides/http.md``. Without ``TTL``, each client has its default intervals.

SIGTERM stops it in order. On SIGUSR1, it reports a failure and dies before it can deregister.
"""

import contextlib
import http.server
import json
import os
import signal
import socketserver
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

CLIENT, SERVICE, ADDRESS, PORT, IDENTITY = sys.argv[1:]
SERVER, ID = os.environ["SERVERS"], os.environ["ID"]
TOKEN = Path(os.environ["TOKEN_FILE"]).read_text().strip()
TTL_S = int(os.environ.get("TTL", "15"))

lazy import consul  # noqa: E402
lazy from py_eureka_client import eureka_client  # noqa: E402


class Identity(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(IDENTITY.encode())

    def log_message(self, *_: object) -> None:
        """Leave the log to the client."""


class Guide:
    """The script of the guide."""

    def __init__(self) -> None:
        variables = {"SERVICE": SERVICE, "PORT": PORT, "HEALTH_URL": f"http://{ADDRESS}:{PORT}/"}
        self.script = subprocess.Popen(["/bin/bash", "register.sh"], env=os.environ | variables)

    def beat(self) -> None:
        """The script has its own loop."""

    def fail(self) -> None:
        self.stop()

    def stop(self) -> None:
        self.script.terminate()
        self.script.wait()


class Plain:
    """A client of the native API that never names its lease."""

    def __init__(self) -> None:
        self.register()

    def call(self, method: str, suffix: str = "", **body: object) -> int:
        url = f"{SERVER}/api/v1/namespaces/default/services/{SERVICE}/instances/{ID}{suffix}"
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(url, data, {"Authorization": f"Bearer {TOKEN}"}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=3) as response:
                return response.status
        except urllib.error.HTTPError as error:
            return error.code

    def register(self) -> None:
        self.call("PUT", port=int(PORT), ttl=TTL_S)

    def beat(self) -> None:
        if self.call("PUT", "/heartbeat") == 404:
            self.register()

    def fail(self) -> None:
        self.call("PUT", "/status", status="not_ready")

    def stop(self) -> None:
        self.call("DELETE")


class Consul:
    """py-consul with a TTL check. It registers again if the agent does not know the check."""

    def __init__(self) -> None:
        url = urllib.parse.urlsplit(SERVER)
        self.agent = consul.Consul(url.hostname, url.port, TOKEN, url.scheme, verify=os.environ["SSL_CERT_FILE"]).agent
        self.register()

    def register(self) -> None:
        self.agent.service.register(SERVICE, ID, ADDRESS, int(PORT), check=consul.Check.ttl(f"{TTL_S}s"))
        self.agent.check.ttl_pass(f"service:{ID}")

    def beat(self) -> None:
        with contextlib.suppress(consul.ConsulException):
            if not self.agent.check.ttl_pass(f"service:{ID}"):
                self.register()

    def fail(self) -> None:
        self.agent.check.ttl_fail(f"service:{ID}")

    def stop(self) -> None:
        self.agent.service.deregister(ID)


class Probed(Consul):
    """py-consul with an HTTP check, and so without heartbeats."""

    def register(self) -> None:
        check = consul.Check.http(f"http://{ADDRESS}:{PORT}/", "10s")
        self.agent.service.register(SERVICE, ID, ADDRESS, int(PORT), check=check)

    def beat(self) -> None:
        """The agent probes the service."""


class Eureka:
    """py_eureka_client. It is given its address, because it would otherwise look for one."""

    def __init__(self) -> None:
        intervals = {"renewal_interval_in_secs": TTL_S // 3, "duration_in_secs": TTL_S} if "TTL" in os.environ else {}
        self.client = eureka_client.init(
            eureka_server=f"{SERVER.replace('://', f'://eureka:{TOKEN}@')}/eureka/", app_name=SERVICE, instance_id=ID,
            instance_host=ADDRESS, instance_ip=ADDRESS, instance_port=int(PORT), **intervals,
        )  # fmt: skip

    def beat(self) -> None:
        """The library has its own thread."""

    def fail(self) -> None:
        eureka_client.get_event_loop().run_until_complete(self.client.register(status="DOWN"))

    def stop(self) -> None:
        eureka_client.stop()


def main() -> None:
    signals: list[int] = []
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, lambda received, _: signals.append(received))
    socketserver.TCPServer.allow_reuse_address = True
    server = socketserver.TCPServer((ADDRESS, int(PORT)), Identity)  # HTTPServer would wait for a reverse lookup
    threading.Thread(target=server.serve_forever, daemon=True).start()
    client = {"guide": Guide, "plain": Plain, "consul": Consul, "probed": Probed, "eureka": Eureka}[CLIENT]()

    due = time.monotonic() + TTL_S / 3
    while not signals:
        time.sleep(0.05)
        if time.monotonic() >= due:
            with contextlib.suppress(OSError):
                client.beat()
            due = time.monotonic() + TTL_S / 3
    if signals == [signal.SIGUSR1]:
        client.fail()
        os._exit(1)  # py_eureka_client would deregister at a normal exit
    client.stop()


if __name__ == "__main__":
    main()
