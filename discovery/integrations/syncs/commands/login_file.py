"""``discovery sync kubernetes --login-file``: connect with nothing but a login token.

The sync logs in to a temporary profile, which follows the members and the CA like any other. A pod has no disk that
outlives it, so the replicas save what they have learned in a Secret. A new pod then needs neither the nodes nor the CA
that the token names. A ConfigMap would not do, because this state decides which servers receive the token.
"""

import contextlib
import functools
import hashlib
import logging
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from discovery.api.schema.responses.whoami import Whoami
from discovery.base.access import join_token
from discovery.base.access.join_token import JoinToken
from discovery.base.credentials import client_tls
from discovery.base.errors import InvalidInput
from discovery.base.kubernetes.credentials import CredentialError
from discovery.base.kubernetes.transport import ApiServerError
from discovery.base.reserved_keys import sync_tokens
from discovery.base.system import atomic_file, log, user_files
from discovery.cli.common import decoding
from discovery.cli.setup import login
from discovery.cli.setup.chart.apis import Field
from discovery.cli.setup.errors import SetupError
from discovery.client import known_cluster, profile
from discovery.client.http import API, Client, Unreachable

logger: Final = logging.getLogger(__name__)

CHECK_S: Final = 5.0
_PROFILE: Final = "client.toml"
_FIELD: Final = "state"
_ERRORS: Final = (SetupError, Unreachable, ApiServerError, CredentialError, OSError, ValueError)


class State(msgspec.Struct, frozen=True):
    """A profile without its secret.

    Attributes:
        login: a digest of the login token and the Kubernetes cluster's name. No other login uses this state.
        ca, record: the contents of the CA file, and of the record of the members beside it.
    """

    login: str
    servers: tuple[str, ...]
    ca: str
    record: str


@contextlib.contextmanager
def logged_in(file: Path, cluster: str, secret: str) -> Iterator[Path]:
    """Provide the path of a profile for the token in a file. Raises SetupError.

    Args:
        cluster: the name of the Kubernetes cluster.
        secret: the API path of the Secret for the state, or an empty string.
    """
    with contextlib.ExitStack() as stack:
        try:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="discovery-sync-")))
            session = _Session(file, cluster, secret, directory / _PROFILE)
            session.open()
        except SetupError:
            raise
        except _ERRORS as error:
            raise SetupError(f"cannot log in with {file}: {error}") from error
        stopped = threading.Event()
        stack.callback(stopped.set)
        threading.Thread(target=session.maintain, args=(stopped,), name="login-file", daemon=True).start()
        yield directory / _PROFILE


class _Session:
    """The profile of one login token."""

    def __init__(self, file: Path, cluster: str, secret: str, path: Path) -> None:
        self._file = file
        self._cluster = cluster
        self._secret = secret
        self._path = path
        self._ca_file, self._token_file = profile.login_files(path)
        self._token = _read_token(file)
        self._digest = hashlib.sha256(f"{cluster} {join_token.encode(self._token)}".encode()).hexdigest()
        self._saved: State | None = None

    def open(self) -> None:
        """Write the profile from the saved state, which needs no node, or else log in."""
        if self._secret:
            self._saved = self._own_state(Field(self._secret, _FIELD).text)
        if self._saved is None:
            _log_in(self._token, self._cluster, self._path)
            return
        self._ca_file.write_text(self._saved.ca)
        known_cluster.record_path(self._ca_file).write_text(self._saved.record)
        atomic_file.write(self._token_file, self._token.secret.encode(), atomic_file.PRIVATE)
        profile.write(self._path, profile.Profile(self._saved.servers, self._ca_file, self._token_file))

    def maintain(self, stopped: threading.Event) -> None:
        """Save the state and watch the file until ``stopped`` is set. A lasting failure is logged once."""
        last_save_error = last_token_error = ""
        while not stopped.wait(CHECK_S):
            save_error = _error_of(self._save)
            if save_error and save_error != last_save_error:
                logger.warning("cannot save the registry's CA and members for new pods: %s", save_error)
            token_error = _error_of(self._adopt_new_token)
            if token_error and token_error != last_token_error:
                logger.warning("ignoring the changed login token: %s", token_error)
            last_save_error = save_error
            last_token_error = token_error

    def _own_state(self, text: str) -> State | None:
        try:
            state = msgspec.json.decode(text, type=State)
        except msgspec.DecodeError:
            return None
        return state if state.login == self._digest else None

    def _save(self) -> None:
        if not self._secret:
            return
        state = State(
            login=self._digest,
            servers=profile.read_as_written(self._path).servers,
            ca=self._ca_file.read_text(),
            record=known_cluster.record_path(self._ca_file).read_text(),
        )
        field = Field(self._secret, _FIELD)
        # A replica that has learned nothing may be cut off, and must not undo what another has saved.
        if state == self._saved and self._own_state(field.text) is not None:
            return
        try:
            field.write(msgspec.json.encode(state).decode())
            self._saved = state
        except ApiServerError as error:
            if error.status != HTTPStatus.CONFLICT:  # the replicas often learn of a change together
                raise

    def _adopt_new_token(self) -> None:
        """Start again if the file has another token that works."""
        token = _read_token(self._file)
        if token == self._token:
            return
        with tempfile.TemporaryDirectory(dir=self._path.parent) as trial:
            _log_in(token, self._cluster, Path(trial, _PROFILE))
        self._restart()

    def _restart(self) -> NoReturn:
        """Replace this process. The token may be for another registry, so no open connection may carry it."""
        logger.info("restarting with the changed login token")
        shutil.rmtree(self._path.parent, ignore_errors=True)
        os.environ.pop(client_tls.CA_VARIABLE, None)  # it names the CA file of the old profile
        log.flush()
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606


def _error_of(step: Callable[[], None]) -> str:
    try:
        step()
    except _ERRORS as error:
        return " ".join(str(error).split())
    return ""


def _read_token(file: Path) -> JoinToken:
    try:
        return sync_tokens.find(user_files.read_credential(file))
    except InvalidInput as error:
        raise SetupError(f"{file}: {error.detail}") from error


def _log_in(token: JoinToken, cluster: str, path: Path) -> None:
    """Write a profile, and check that the token is not for another Kubernetes cluster."""
    try:
        login.log_in(token, path)
    except SetupError as error:
        hint = (
            "check that the sync can reach the nodes' HTTP port, and that the nodes have a route back to it. "
            "For a new token, run `discovery tokens rotate "
            f"{token.name} --login` on a node, or `discovery tokens kubernetes {cluster}` if it was revoked or expired"
        )
        raise SetupError(str(error), hint) from error
    written = profile.read(path)
    context = functools.partial(client_tls.context, written.ca_file)
    with Client(written.servers, token.secret, tls_context=context) as client:
        response = client.get(f"{API}whoami")
    allowed = sync_tokens.clusters(decoding.decode(response, Whoami).allow) if response.ok else []
    if allowed and cluster not in allowed:
        raise SetupError(
            f"the token {token.name} is for the Kubernetes cluster {allowed[0]}, not {cluster}",
            f"correct --cluster (in the chart, sync.cluster), or run `discovery tokens kubernetes {cluster}` on a node",
        )
