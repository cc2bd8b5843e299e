"""Serve HTTP as an instance of the service "web", and list the instances of "db".

Run with: python script.py 8080
"""

import signal
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

from discovery.client import Client


class Hello(BaseHTTPRequestHandler):
    """A handler that greets every caller."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"hello\n")


def main(port: int) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # leave the with block, which deregisters
    # Client() reads DISCOVERY_SERVER or the profile. To serve other hosts, listen on "" and omit the address.
    with (
        HTTPServer(("127.0.0.1", port), Hello) as server,
        Client() as client,
        client.register("web", address="127.0.0.1", port=port, ttl=10),
    ):
        for instance in client.instances("db"):
            print(instance.address, instance.port, flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main(int(sys.argv[1]))
