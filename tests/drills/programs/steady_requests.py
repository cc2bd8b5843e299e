"""Send requests from a pod to the Services of the nodes until SIGTERM.

The arguments are an API token and, for HTTPS, the CA. The program prints ``started``, and at the end the results of
each kind of request as JSON. Except for the queries from kept ports, none is repeated, and each has its own
connection or port.
"""

import itertools
import json
import signal
import socket
import ssl
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable

import dnslib

INTERVAL_S = 0.05
TIMEOUT_S = 10.0
NAME = "discovery.system.svc.discovery.internal"

token, *ca = sys.argv[1:]
tls = ssl.create_default_context(cadata=ca[0]) if ca else None
api = f"{'https' if ca else 'http'}://discovery.discovery.svc:8500"
name_server = socket.gethostbyname("discovery-dns.discovery.svc")
stopped = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopped.set())


def call(method: str, path: str, body: bytes | None = None) -> None:
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = urllib.request.Request(api + path, body, headers, method=method)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S, context=tls) as response:
        response.read()


def dns_socket() -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.settimeout(TIMEOUT_S)
    sock.connect((name_server, 53))
    return sock


def query(sock: socket.socket) -> None:
    sock.send(dnslib.DNSRecord.question(NAME).pack())
    if not dnslib.DNSRecord.parse(sock.recv(4096)).rr:
        raise LookupError("no address")


def query_from_new_port() -> None:
    with dns_socket() as sock:
        query(sock)


def query_from_kept_port() -> None:
    """Use a flow that kube-proxy has tied to one pod. When it unties the flow, it drops a response in flight."""
    sock = next(kept_sockets)
    try:
        query(sock)
    except TimeoutError:
        query(sock)


def repeat(request: Callable[[], object], results: Counter[str]) -> None:
    while not stopped.wait(INTERVAL_S):
        try:
            request()
            results["ok"] += 1
        except Exception as error:
            results[repr(error)] += 1


kept_sockets = itertools.cycle([dns_socket() for _ in range(20)])
requests: dict[str, Callable[[], object]] = {
    "read": lambda: call("GET", "/api/v1/namespaces/system/services/discovery/instances"),
    "write": lambda: call("PUT", "/v1/kv/steady", b"1"),
    "query from a new port": query_from_new_port,
    "query from a kept port": query_from_kept_port,
    "query through CoreDNS": lambda: socket.gethostbyname(f"{NAME}."),
}
counters: dict[str, Counter[str]] = {kind: Counter() for kind in requests}
threads = [threading.Thread(target=repeat, args=(requests[kind], counters[kind])) for kind in requests]
for thread in threads:
    thread.start()
print("started", flush=True)
while not stopped.is_set():  # another thread may get the signal, and only this one runs the handler
    time.sleep(INTERVAL_S)
for thread in threads:
    thread.join()
print(json.dumps(counters))
