"""Read the snapshot of the static records that the supervisor has saved."""

import logging
from typing import Final

import msgspec

from discovery.base.naming import static_records
from discovery.base.naming.static_records import StaticRecords
from discovery.dns.zone.settings import DnsSettings

logger: Final = logging.getLogger(__name__)


def read(settings: DnsSettings) -> StaticRecords:
    """Return the static records. If they cannot be read, return none, so that the registry is still served."""
    if not settings.static_file:
        return static_records.NONE
    try:
        with open(settings.static_file, "rb") as file:
            return static_records.decode(file.read())
    except (OSError, msgspec.DecodeError) as error:
        logger.error("cannot load the static DNS records; reload the configuration", extra={"error": str(error)})
        return static_records.NONE
