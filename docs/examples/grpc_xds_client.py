"""A gRPC client that discovers the service ``web`` through xDS, and follows its selection policy. Needs grpcio.

Run, next to an agent that serves xDS and a registered grpc_server.py:

    discovery xds bootstrap --grpc --token-file grpc.token > xds.json
    GRPC_XDS_BOOTSTRAP=xds.json python grpc_xds_client.py
"""

import time

import grpc

TARGET = "xds:///web.default"
PAUSE_S = 0.5


def main() -> None:
    """Call the service in a loop, and print each response or error."""
    with grpc.insecure_channel(TARGET, [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary("/example.Web/Who")
        while True:
            try:
                print(call(b"", timeout=5).decode(), flush=True)
            except grpc.RpcError as error:
                print(f"{error.code().name}: {error.details()}", flush=True)
            time.sleep(PAUSE_S)


if __name__ == "__main__":
    main()
