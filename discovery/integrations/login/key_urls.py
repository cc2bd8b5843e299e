"""Fetch the keys of issuers from their URLs. They are stored with the issuer, so every node has them in an outage."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from typing import Final

import aiohttp
import msgspec

from discovery.base import limits
from discovery.base.command import Put
from discovery.base.conditions import Condition
from discovery.base.credentials import client_tls
from discovery.base.errors import RegistryError
from discovery.base.reserved_keys.issuer_record import Issuer
from discovery.cluster.registry.served import ServedRegistry
from discovery.integrations.login import issuers, jwts

TIMEOUT_S: Final = 2.0
RETRY_S: Final = 10.0  # the shortest time between two fetches for one issuer
MAX_AGE_S: Final = 300.0  # so that a key that the issuer withdraws stops working


async def fetch(issuer: Issuer) -> jwts.KeySet:
    """Return the keys at an issuer's URL. Raises ValueError with the reason."""
    body = b""
    ca = issuer.keys_ca.encode("ascii", "ignore").decode()  # ssl rejects other characters, even in comments
    ca = "\n".join(filter(None, map(str.strip, ca.splitlines())))
    if issuer.keys_ca and "CERTIFICATE-----" not in ca:  # with an empty text, ssl would trust the system's CAs
        raise ValueError("keys_ca has no certificate in PEM")
    try:
        context = await asyncio.to_thread(client_tls.verifying_context, cadata=ca or None)
        async with (
            asyncio.timeout(TIMEOUT_S),
            aiohttp.ClientSession() as session,
            session.get(issuer.keys_url, ssl=context, allow_redirects=False) as response,
        ):
            if response.status != 200:
                raise ValueError(f"the server responded with status {response.status}")
            async for chunk in response.content.iter_any():
                if len(body := body + chunk) > limits.ISSUER_KEYS_BYTES_MAX:
                    raise ValueError(f"the response has more than {limits.ISSUER_KEYS_BYTES_MAX} bytes")
    except aiohttp.ClientConnectorError as error:  # its own text has the repr of the TLS context
        raise ValueError(f"cannot connect: {error.os_error}") from None
    except (aiohttp.ClientError, OSError) as error:
        raise ValueError(str(error) or f"no response within {TIMEOUT_S:g} s") from None
    return await asyncio.to_thread(jwts.public_keys, body.decode(errors="replace"))


class KeyUrls:
    """The fetches of one node. Logins start them, and one that fails is repeated until it succeeds."""

    def __init__(self, registry: ServedRegistry) -> None:
        self._registry: Final = registry
        self._tasks: Final[dict[str, tuple[asyncio.Task[None], asyncio.Event]]] = {}  # the event: tried once
        self._fetched_at: Final[dict[str, float]] = {}
        self._errors: Final[dict[str, str]] = {}

    async def refresh(self, issuer: Issuer, *, lacks_key: bool) -> bool:
        """Store the current keys if that is due. During an outage, only the first logins wait.

        Returns whether the stored keys are certain to include every key that the issuer had before this call.
        """
        if not issuer.keys_url:
            return True
        name = issuer.name
        age_s = time.monotonic() - self._fetched_at.get(name, float("-inf"))
        age_s_max = RETRY_S if lacks_key else MAX_AGE_S
        is_due = name not in self._tasks and age_s >= age_s_max
        if is_due:
            tried = asyncio.Event()
            self._tasks[name] = asyncio.create_task(self._run(name, tried), name="issuer keys"), tried
        if name in self._tasks:
            _, tried = self._tasks[name]
            await tried.wait()
        return is_due and name not in self._errors

    async def _run(self, name: str, tried: asyncio.Event) -> None:
        try:
            while (issuer := issuers.find(self._registry.store, name)) and issuer.keys_url:
                try:
                    key_set = await fetch(issuer)
                    await self._store(issuer, key_set.keys)
                    self._fetched_at[name] = time.monotonic()
                    return
                except ValueError as error:
                    self._errors[name] = str(error)
                tried.set()
                await asyncio.sleep(RETRY_S)
        finally:
            tried.set()
            del self._tasks[name]
            self._errors.pop(name, None)

    async def _store(self, issuer: Issuer, keys: str) -> None:
        store, key = self._registry.store, issuers.PREFIX + issuer.name
        if keys != issuer.keys and issuers.find(store, issuer.name) == issuer and (record := store.key(key)):
            value = msgspec.json.encode(msgspec.structs.replace(issuer, keys=keys))
            with contextlib.suppress(RegistryError):  # another node was faster, or logins fail anyway
                await self._registry.write(Put(key, value, 0, record.mod_revision), actor=self._registry.node_id)

    def conditions(self) -> Iterator[Condition]:
        """Yield the issuers whose keys this node cannot fetch."""
        remedy = (
            "check that this node can reach the URL in `discovery issuers list`, or correct --keys-url or --keys-ca "
            "with `discovery issuers add`; the last keys stay in use"
        )
        for name, error in self._errors.items():
            yield Condition("issuer_keys", f"cannot fetch the keys of the issuer {name}: {error}", remedy)

    async def close(self) -> None:
        """Stop fetching."""
        for task, _ in self._tasks.values():
            task.cancel()
