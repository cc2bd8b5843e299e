"""Decode responses into the types that the server encodes (:mod:`discovery.api.schema.responses`)."""

import msgspec

import discovery
from discovery.base.text import printable
from discovery.cli.common import output
from discovery.client.protocol import Response


def decode[Body](response: Response, type: type[Body]) -> Body:
    """Return the body of a response as ``type``, or end the command if it does not fit.

    Unknown fields are ignored, because a newer server may add some. For ``--json``, print the body itself.
    """
    try:
        return msgspec.json.decode(response.body, type=type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        output.fail(
            f"cannot read the response of {response.server}: {printable(str(error))}",
            hint=f"the server may run another version than this command ({discovery.__version__}): "
            "use the command of the server's version, or check that --server names a node or an edge",
        )
