"""A gRPC client that discovers the service ``web`` through DNS and balances round-robin. Needs grpcio.

It uses the nameservers in /etc/resolv.conf. To name one, use ``dns://127.0.0.1:8600/web…``. Run: python grpc_client.py
"""

import itertools
import json
import time

import grpc

TARGET = "dns:///web.default.svc.cluster.local:9000"
MIN_TIME_BETWEEN_LOOKUPS_MS = 1_000  # with the default of 30 s, new instances are found late
PAUSE_S = 0.05

OPTIONS = [
    ("grpc.service_config", json.dumps({"loadBalancingConfig": [{"round_robin": {}}]})),
    ("grpc.dns_min_time_between_resolutions_ms", MIN_TIME_BETWEEN_LOOKUPS_MS),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.enable_http_proxy", 0),
]


def main() -> None:
    """Call the service in a loop. For each call, print its times and the responding instance or the error."""
    with grpc.insecure_channel(TARGET, OPTIONS) as channel:
        call = channel.unary_unary("/example.Web/Who")
        for _ in itertools.count():
            record = {"sent": time.monotonic(), "who": "", "detail": ""}
            try:
                record |= json.loads(call(b"", timeout=5))
            except grpc.RpcError as error:
                record["detail"] = f"{error.code().name}: {error.details()}"
            print(json.dumps({**record, "done": time.monotonic()}), flush=True)
            time.sleep(PAUSE_S)


if __name__ == "__main__":
    main()
