"""A login with a JWT, through both transports, against scripted responses."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery import client as library
from discovery.client import profile
from discovery.client.async_http import AsyncClient
from discovery.client.http import Client
from discovery.client.login import REFUSED_RETRY_S_MAX, Login, read_jwt
from discovery.client.protocol import Request, Unreachable

JWT = "header.claims.signature"
LOGIN = "/api/v1/login"
RENEW_AFTER_S = 100
OK = (200, {})
EXPIRED = (401, {"detail": "the token has expired"})
REFUSED = (403, {"detail": "no rule applies"})
OUTAGE = (503, {"detail": "no leader"})


def grant(token):
    return 200, {"token": token, "renew_after": RENEW_AFTER_S}


class Workload:
    """A login with a clock that the test moves."""

    def __init__(self, server, file, kind):
        self.server, self.file, self.kind = server, file, kind
        self.now, self.log = 0.0, []
        self.login = Login(file, self.log.append, lambda: self.now)

    def get(self):
        async def get():
            async with AsyncClient([self.server.url], self.login) as client:
                return await client.perform(Request("GET", "/x"))

        if self.kind == "asyncio":
            return asyncio.run(get())
        with Client([self.server.url], self.login) as client:
            return client.get("/x")

    def start(self):
        self.server.respond_with(grant("a"), OK)
        self.get()
        self.server.requests.clear()

    def sent(self):
        return [(request.path, request.headers.get("Authorization")) for request in self.server.requests]

    def logins(self):
        return [request.json() for request in self.server.requests if request.path == LOGIN]


@pytest.fixture
def jwt_file(tmp_path):
    (file := tmp_path / "jwt").write_text(f"{JWT}\n")
    return file


@pytest.fixture(params=["blocking", "asyncio"])
def workload(request, server, jwt_file):
    return Workload(server, jwt_file, request.param)


def test_first_request_logs_in_and_the_next_reuses_the_token(workload, server):
    server.respond_with(grant("a"), OK)
    workload.get()
    workload.get()
    assert workload.sent() == [(LOGIN, None), ("/x", "Bearer a"), ("/x", "Bearer a")]
    assert workload.logins() == [{"jwt": JWT}]


def test_renewal_reads_the_file_again_and_names_the_token(workload, server):
    workload.start()
    workload.file.write_text("new.jwt.here")
    workload.now += RENEW_AFTER_S
    server.respond_with(grant("b"), OK)
    workload.get()
    assert workload.logins() == [{"jwt": "new.jwt.here", "token": "a"}]
    assert workload.sent() == [(LOGIN, None), ("/x", "Bearer b")]


@pytest.mark.parametrize("token", ["a", "b"])
def test_rejected_request_is_repeated_after_a_login(workload, server, token):
    workload.start()
    workload.now += 1
    server.respond_with(EXPIRED, grant(token), OK)
    assert workload.get().ok
    assert workload.sent() == [("/x", "Bearer a"), (LOGIN, None), ("/x", f"Bearer {token}")]


@pytest.mark.parametrize("failure", [REFUSED, OUTAGE])
def test_failed_renewal_keeps_the_token_and_is_logged_once(workload, server, failure):
    workload.start()
    for _ in range(3):
        workload.now += RENEW_AFTER_S
        server.respond_with(failure, OK)
        assert workload.get().ok
    assert len(workload.log) == 1
    assert failure[1]["detail"] in workload.log[0]
    workload.now += REFUSED_RETRY_S_MAX
    server.respond_with(grant("a"), OK)
    workload.get()
    assert workload.log[1] == f"logged in with the JWT in {workload.file}"


def test_renewal_without_a_file_keeps_the_token(workload):
    workload.start()
    workload.file.unlink()
    workload.now += RENEW_AFTER_S
    assert workload.get().ok
    assert workload.sent() == [("/x", "Bearer a")]


def test_token_that_expires_in_an_outage_is_not_reported_as_refused(workload, server):
    workload.start()
    workload.now += RENEW_AFTER_S
    server.respond_with(OUTAGE, EXPIRED)
    with pytest.raises(Unreachable, match=r"cannot log in .*no leader"):
        workload.get()


@pytest.mark.parametrize(("refusal", "reason"), [(REFUSED, "no rule applies"), ((404, b""), "status 404")])
def test_refusal_is_a_401_and_no_anonymous_request_follows(workload, server, refusal, reason):
    server.respond_with(refusal)
    response = workload.get()
    assert response.status == 401
    assert reason in response.json()["detail"]
    assert workload.sent() == [(LOGIN, None)]


@pytest.mark.parametrize("rejects_tokens", [False, True])
def test_refusals_back_off(workload, server, rejects_tokens):
    server.next_response = lambda: grant("a") if rejects_tokens and server.requests[-1].path == LOGIN else EXPIRED
    for _ in range(30):
        workload.now += 1
        assert workload.get().status == 401
    assert 4 <= len(workload.logins()) <= 7


@pytest.mark.parametrize("status", [400, 503])
def test_jwt_that_a_server_quotes_is_redacted(workload, server, status):
    workload.start()
    workload.now += RENEW_AFTER_S
    server.respond_with((status, {"detail": f"bad {JWT}"}), OK)
    workload.get()
    assert "bad [redacted]" in workload.log[0]


def test_threads_share_one_login(server, jwt_file):
    workload = Workload(server, jwt_file, "blocking")
    server.respond_with(grant("a"), OK)
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda _: workload.get().ok, range(4)))
    assert len(workload.logins()) == 1


async def test_tasks_share_one_login(server, jwt_file):
    server.respond_with(grant("a"), (404, {}))
    async with library.AsyncClient(server.url, jwt_file=jwt_file) as client:
        assert await asyncio.gather(*(client.kv.get("k") for _ in range(4))) == [None] * 4
    assert [request.path for request in server.requests].count(LOGIN) == 1


def test_child_that_is_forked_during_a_login_does_not_wait_for_it(jwt_file, monkeypatch):
    login = Login(jwt_file, print)
    parent = login.authorize(1)
    assert next(parent).path == LOGIN
    monkeypatch.setattr(os, "getpid", lambda: 0)
    assert next(login.authorize(1)).path == LOGIN


def test_library_raises_unauthorized_for_a_refusal(server, jwt_file):
    server.respond_with(REFUSED)
    with library.Client(server.url, jwt_file=jwt_file) as client, pytest.raises(library.Unauthorized, match="no rule"):
        client.register("web", port=80)


@pytest.mark.parametrize("content", ["", "two words"])
def test_library_rejects_a_file_without_a_jwt(jwt_file, content):
    jwt_file.write_text(content)
    with pytest.raises(library.InvalidArgument, match=str(jwt_file)):
        library.Client("127.0.0.1:1", jwt_file=jwt_file)


@pytest.mark.parametrize(
    ("arguments", "variables", "uses_jwt"),
    [
        ({"jwt_file": "j"}, {"DISCOVERY_TOKEN_FILE": "t"}, True),
        ({"jwt_file": "j", "token": "t"}, {}, True),
        ({"jwt_file": "j", "token_file": "t"}, {}, False),
        ({"token": "t"}, {"DISCOVERY_JWT_FILE": "j"}, False),
        ({}, {"DISCOVERY_JWT_FILE": "j", "DISCOVERY_TOKEN": "t"}, True),
        ({}, {"DISCOVERY_JWT_FILE": "j", "DISCOVERY_TOKEN_FILE": "t"}, False),
    ],
)
def test_precedence(arguments, variables, uses_jwt):
    settings = profile.resolve(**arguments, environ={"DISCOVERY_PROFILE": "", **variables})
    assert bool(settings.jwt_file) == uses_jwt
    assert bool(settings.token or settings.token_file) != uses_jwt


@pytest.mark.parametrize("secret", ["eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJ3ZWIifQ.c2lnbmF0dXJl", "web." + "s" * 43])
def test_secret_in_place_of_its_file_is_not_repeated(secret):
    with pytest.raises(ValueError, match="REDACTED") as raised:
        read_jwt(Path(secret))

    assert secret not in str(raised.value)
