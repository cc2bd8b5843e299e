"""Take a service address away from its service. No I/O."""

import msgspec

from discovery.base.command import Batch, Guards, Put
from discovery.base.reserved_keys import service_addresses
from discovery.base.reserved_keys.service_addresses import AddressRecord


def release(key: str, revision: int, address: str, now_s: int) -> Batch:
    """Return the command that releases the address in a service's key, unless the key has left ``revision``."""
    released = Put(service_addresses.released_key(address), msgspec.json.encode(AddressRecord(address, unused_s=now_s)))
    return Batch(Guards(keys=((key, revision),)), puts=(released,), deletes=(key,))
