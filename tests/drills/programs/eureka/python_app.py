"""A service that registers with py_eureka_client, and has the routes of the Spring application.

``python_app.py SERVERS NAME ADDRESS PORT`` runs with the Python of ``.clients``. It is given its address, because the
library would otherwise look for one. Every other setting is the default.
"""

import http.server
import json
import signal
import socket
import sys

from py_eureka_client import eureka_client


class Routes(http.server.BaseHTTPRequestHandler):
    """``/call/SERVICE`` calls a service, ``/instances/SERVICE`` lists it, and every other path names this host."""

    def do_GET(self) -> None:
        status, text = 200, f"served by {socket.gethostname()}"
        if self.path.startswith("/call/"):
            try:
                text = eureka_client.do_service(self.path.removeprefix("/call/"), "/")
            except OSError as error:
                status, text = 502, repr(error)
        elif self.path.startswith("/instances/"):
            known = eureka_client.get_client().applications.get_application(self.path.rpartition("/")[2].upper())
            text = json.dumps([instance.instanceId for instance in known.up_instances])
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        """Leave the log to the library."""


def main(servers: str, name: str, address: str, port: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    server = http.server.ThreadingHTTPServer((address, int(port)), Routes)
    eureka_client.init(
        eureka_server=servers, app_name=name, instance_host=address, instance_ip=address, instance_port=int(port)
    )
    try:
        server.serve_forever()
    finally:
        eureka_client.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
