"""A web server that deadlocks at SIGUSR1. Its process then sleeps like an idle one, and its port stays open.

``python -S deadlocking_server.py PORT`` serves the files in ``/etc``.
"""

import signal
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler
from socketserver import TCPServer

if __name__ == "__main__":
    lock = threading.Lock()
    lock.acquire()
    signal.signal(signal.SIGUSR1, lambda *_: lock.acquire())
    TCPServer.request_queue_size = 128
    TCPServer(("", int(sys.argv[1])), partial(SimpleHTTPRequestHandler, directory="/etc")).serve_forever()
