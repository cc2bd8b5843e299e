"""The socket operations that we give to kazoo."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from discovery.integrations.syncs.zookeeper.session import _Handler
from harness.cluster.nodes import HOST
from harness.kubernetes.pki import ClusterCa


def test_tls_checks_the_name_and_reports_decrypted_data(tmp_path):
    ca, context = ClusterCa(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*ca.server(["zk.test"]))
    handler = _Handler(ssl.create_default_context(cafile=ca.cert))
    with socket.create_server((HOST, 0)) as listener, ThreadPoolExecutor(1) as pool:

        def accept():
            return context.wrap_socket(listener.accept()[0], server_side=True)

        pool.submit(accept)
        with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
            handler.create_connection(listener.getsockname(), "other.test", 30)
        accepted = pool.submit(accept)
        with handler.create_connection(listener.getsockname(), "zk.test", 30) as client, accepted.result() as server:
            server.sendall(b"12")  # two responses in one record, as a TLS proxy may send them
            assert client.recv(1) == b"1"
            assert handler.select([client], [], [], 0) == ([client], [], [])
            assert client.recv(1) == b"2"
            assert handler.select([client], [], [], 0) == ([], [], [])
            assert handler.select([], [client], [], 30) == ([], [client], [])
