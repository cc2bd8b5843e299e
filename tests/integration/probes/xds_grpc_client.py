"""Make gRPC calls. Each input line is ``[TARGET, AUTHORITY, COUNT]``, and each output line counts the outcomes."""

import functools
import json
import sys
from collections import Counter

import grpc


@functools.cache
def method(target: str, authority: str):
    options = [("grpc.enable_http_proxy", 0), *([("grpc.default_authority", authority)] if authority else [])]
    channel = grpc.insecure_channel(target, options)
    return channel, channel.unary_unary("/example.Web/Who")


def outcome(target: str, authority: str) -> str:
    try:
        return method(target, authority)[1](b"", timeout=10).decode()
    except grpc.RpcError as error:
        return f"error {error.code().name}: {error.details()}"


for line in sys.stdin:
    target, authority, count = json.loads(line)
    print(json.dumps(Counter(outcome(target, authority) for _ in range(count))), flush=True)
