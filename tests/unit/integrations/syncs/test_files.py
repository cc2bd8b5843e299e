"""A sync reads the credentials of its source as every other client reads its own."""

import asyncio
import functools

import pytest

from discovery.client import http
from discovery.integrations.syncs.commands.common import SourceOptions, login_source
from harness.checkers.client_files import ClientFiles, server_of
from harness.checkers.saved_files import SAVED, assert_same_result


@pytest.mark.parametrize(
    ("variant", "encoding"), [*((variant, "utf-8") for variant in SAVED), ("all", "utf-16-le"), ("all", "utf-16-be")]
)
def test_password_is_the_same_however_it_was_saved(variant, encoding, tmp_path):
    def read(path):
        return login_source("user", path)()

    assert_same_result(tmp_path / "password", "pass wörd\n", read, variant, encoding)


async def test_client_of_a_source_follows_its_ca_file_and_token_file(tmp_path):
    files = ClientFiles(tmp_path)
    context = functools.cache(SourceOptions((), ca=files.ca_file).tls_context)
    with (
        server_of(files.authority) as server,
        http.Client([server.url], token_file=files.token_file, tls_context=context) as client,
    ):
        await files.assert_followed(functools.partial(asyncio.to_thread, client.get, "/"), server)
