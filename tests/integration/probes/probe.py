"""Look up names as Python programs do, and print one line of JSON for each."""

import json
import socket
import sys
import time


def main() -> None:
    for name in sys.argv[1:]:
        start = time.monotonic()
        line = {"name": name, "records": [], "error": ""}
        try:
            results = socket.getaddrinfo(name, 80, type=socket.SOCK_STREAM)
            line["records"] = [address[0] for *_, address in results]
        except socket.gaierror as error:
            line["error"] = "not found" if error.errno == socket.EAI_NONAME else error.strerror
        print(json.dumps({**line, "seconds": time.monotonic() - start}))


main()
