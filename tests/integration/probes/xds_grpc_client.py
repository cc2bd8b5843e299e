"""Make gRPC calls. Each input line is ``[TARGET, AUTHORITY, COUNT]``, and each output line counts the outcomes.

With the argument ``fresh``, each call has a new channel.
"""

import functools
import json
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import grpc


@functools.lru_cache(0 if "fresh" in sys.argv else None)
def method(target: str, authority: str):
    options = [("grpc.enable_http_proxy", 0), *([("grpc.default_authority", authority)] if authority else [])]
    channel = grpc.insecure_channel(target, options)
    return channel, channel.unary_unary("/example.Web/Who")


def outcome(target: str, authority: str) -> str:
    _channel, call = method(target, authority)
    try:
        return call(b"", timeout=10).decode()
    except grpc.RpcError as error:
        return f"error {error.code().name}: {error.details()}"


for line in sys.stdin:
    target, authority, count = json.loads(line)
    with ThreadPoolExecutor(1 + count // 500) as pool:  # one call at a time would mostly wait for the scheduler
        print(json.dumps(Counter(pool.map(outcome, [target] * count, [authority] * count))), flush=True)
