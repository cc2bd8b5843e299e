"""A gRPC client for harness.cluster.grpc_clients, which describes its input and output."""

import functools
import os
import sys

import grpc


@functools.cache
def channel(target: str) -> grpc.Channel:
    options = [("grpc.enable_http_proxy", 0)]
    if "DISCOVERY_MESH_DIR" in os.environ:
        return grpc.secure_channel(target, grpc.xds_channel_credentials(), options)
    return grpc.insecure_channel(target, options)


def call(word: str) -> str:
    target = word.removeprefix("wait:")
    try:
        reply = channel(target).unary_unary("/example.Web/Who")(b"", timeout=30, wait_for_ready=word != target)
    except grpc.RpcError as error:
        print(target, error.details(), file=sys.stderr)
        return str(error.code().value[0])
    return reply[2:].decode()  # a short google.protobuf.StringValue


for line in sys.stdin:
    print(*map(call, line.split()), flush=True)
