"""Every 413 says "is too large". Terraform splits its state on those words, and Vault recognizes them."""

import base64

import pytest

KIB = 1024
SERVICE = {"Name": "web", "Address": "10.0.0.7"}


def txn(size, count=1):
    return [{"KV": {"Verb": "set", "Key": "a", "Value": base64.b64encode(bytes(size)).decode()}}] * count


async def test_oversized_writes_are_recognizable(client):
    for path, body in (
        ("kv/a", bytes(513 * KIB)),
        ("txn", txn(513 * KIB)),
        ("txn", txn(700 * KIB)),
        ("txn", txn(1, 129)),
    ):
        response = await client.request("PUT", f"/v1/{path}", body)
        assert (response.status, b"is too large" in response.body) == (413, True), response.body


@pytest.mark.usefixtures("agent_scope")
async def test_oversized_registration_names_its_tags(client):
    tags = [f"{number:02}".ljust(16_384, "x") for number in range(30)]
    response = await client.request("PUT", "/v1/agent/service/register", SERVICE | {"Tags": tags})
    assert response.status == 413
    assert b"is too large" in response.body
    assert response.body.endswith(b"send fewer or shorter tags")
