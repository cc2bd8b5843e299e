"""The certificate of a service passes neither as a node's nor as an operator's, whatever names it has."""

import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery.api.http import tls
from discovery.base.credentials import client_tls, server_tls
from discovery.base.errors import InvalidInput
from discovery.cli.setup import remote
from discovery.cluster.raft.transport.handshake import Refused
from discovery.cluster.raft.transport.tls import TlsStream
from discovery.security import ca
from harness.cluster.certificates import Authority

HOST = "web.default.svc.cluster.local"
REFUSAL = "identity of a service"


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


def presenting(files, protocol):
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.load_cert_chain(files.cert, files.key)
    context.load_verify_locations(files.ca)
    return context


@pytest.fixture(params=["clients and edges", "join"])
def client(request, authority):
    return remote.trusting(authority.ca.read_text()) if request.param == "join" else client_tls.context(authority.ca)


def test_clients_in_an_event_loop_refuse_it_as_a_server(authority, client):
    with pytest.raises(ssl.SSLCertVerificationError) as error:
        server_tls._handshake(presenting(authority.service_files(), ssl.PROTOCOL_TLS_SERVER), client, HOST)
    assert REFUSAL in client_tls.describe_error(error.value)


def test_blocking_clients_refuse_it_as_a_server(authority, client):
    server, (near, far) = presenting(authority.service_files(), ssl.PROTOCOL_TLS_SERVER), socket.socketpair()
    server.num_tickets = 0
    with near, far, ThreadPoolExecutor() as pool:
        pool.submit(lambda: server.wrap_socket(far, server_side=True).close())
        with pytest.raises(ssl.SSLCertVerificationError, match=REFUSAL):
            client.wrap_socket(near, server_hostname=HOST).close()


def test_svid_of_another_trust_domain_is_an_ordinary_certificate(authority, client):
    server = presenting(authority.service_files("spiffe://discovery.example/node"), ssl.PROTOCOL_TLS_SERVER)
    assert server_tls._handshake(server, client, HOST)[0].version()


def test_listener_that_requires_client_certificates_refuses_it(authority):
    node = authority.files("n1")
    listening = tls.context(lambda: server_tls.load_https(node, "n1").server, require_client_cert=True)
    assert server_tls._handshake(listening, presenting(node, ssl.PROTOCOL_TLS_CLIENT))[1].getpeercert()
    with pytest.raises(ssl.SSLCertVerificationError, match=REFUSAL):
        server_tls._handshake(listening, presenting(authority.service_files(), ssl.PROTOCOL_TLS_CLIENT))


@pytest.mark.parametrize("node_listens", [True, False])
def test_raft_refuses_it_as_a_peer(authority, node_listens):
    credentials = server_tls.load(authority.files("n1"), "n1")
    protocol = ssl.PROTOCOL_TLS_CLIENT if node_listens else ssl.PROTOCOL_TLS_SERVER
    node = TlsStream(credentials.server if node_listens else credentials.client, server=node_listens)
    service = TlsStream(presenting(authority.service_files(), protocol), server=not node_listens)

    def exchange():
        for source, target in [(node, service), (service, node)] * 3:
            target.receive(source.outgoing())

    with pytest.raises(Refused, match=REFUSAL):
        exchange()
    assert node.names is None


@pytest.mark.parametrize("load", [server_tls.load, server_tls.load_https])
def test_node_does_not_start_with_it(authority, load):
    with pytest.raises(server_tls.InvalidCertificate, match=REFUSAL):
        load(authority.service_files(), HOST)


def test_it_cannot_be_renewed_as_the_certificate_of_a_node(authority):
    pem = Path(authority.service_files().cert).read_bytes()
    with pytest.raises(InvalidInput, match="is not for node web"):
        ca.subject_of(pem, "web")
    with pytest.raises(InvalidInput, match="must be a DNS label"):
        ca.issue(authority.pair, ca.subject_of(pem, HOST), 90, time.time())
