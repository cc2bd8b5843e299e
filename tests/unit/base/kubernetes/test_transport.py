"""Splitting a watch into events, and keeping the Kubernetes client out of other commands."""

import itertools
import json
import random
import ssl
import subprocess
import sys

import httpx2
import pytest

from discovery.base.kubernetes import kubeconfig
from discovery.base.kubernetes.transport import InvalidResponse, Transport, split_events
from harness.cluster.certificates import Authority
from harness.fakes import http_server


@pytest.mark.parametrize("seed", range(20))
def test_events_are_single_lines_however_the_stream_is_cut(seed: int) -> None:
    draw = random.Random(seed)
    texts = ["".join(draw.choices('a\\"\n\r\x0b\x1c\x85\u2028\u2029Å…', k=draw.randrange(20))) for _ in range(20)]
    lines = [json.dumps(text, ensure_ascii=False) + draw.choice(("\n", "\r\n", "\n\n")) for text in texts]
    stream = "".join([*lines, '"incomplete']).encode()
    cuts = [0, *sorted(draw.sample(range(len(stream)), 40)), len(stream)]
    events = split_events((stream[start:end] for start, end in itertools.pairwise(cuts)), 200)
    assert [json.loads(line) for line in events] == texts


@pytest.mark.parametrize("chunks", [[b"1234", b"5"], [b"12345\n"]])
def test_long_event_is_rejected(chunks: list[bytes]) -> None:
    assert list(split_events([b"1234\n"], 4)) == [b"1234"]
    with pytest.raises(InvalidResponse, match="exceeds 4 bytes"):
        list(split_events(chunks, 4))


def test_replaced_ca_file_applies_to_the_next_request(tmp_path) -> None:
    authority, file = Authority(tmp_path / "new"), Authority(tmp_path / "old").ca
    files, context = authority.files("api", "127.0.0.1"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with http_server.server(context) as server:
        transport = Transport(kubeconfig.find(server.url, None, None, file, {}))
        with pytest.raises(httpx2.ConnectError, match="certificate"):
            transport.request("GET", "/", 60)
        for content in (authority.pair.cert, b"", b"half a file"):
            file.write_bytes(content)
            transport.request("GET", "/", 60)  # raises unless the status is 2xx


def test_command_line_does_not_load_the_kubernetes_client() -> None:
    code = "import sys, discovery.cli.root; list(discovery.cli.root.group.commands.values())\n"
    code += "print(sorted({'httpx2', 'yaml'} & set(sys.modules)))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120) == "[]\n"
