"""``discovery-cni``: a CNI plugin that goes last in a chain and reports each container to the attendant.

A runtime does not start a container if ADD or CHECK fails, and may start none while STATUS fails. Unless the network
sets ``required``, this module therefore turns every failure of these commands into a log message, and passes the
previous result on. That includes a command that hangs or cannot be imported. The commands themselves are in
:mod:`discovery.integrations.hooks.cni_commands`.
"""

import json
import os
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from discovery.base import limits
from discovery.base.syntax import inputs
from discovery.integrations.hooks import cni_protocol, log
from discovery.integrations.hooks.cni_protocol import PROGRAM, CniError
lazy from discovery.integrations.hooks import cni_commands  # it can fail during an installation


def dispatch(command: str, environment: Mapping[str, str], data: bytes) -> tuple[int, Any]:
    """Run a CNI command. Return the exit code and the result to print, if any (CNI specification, sections 2, 5)."""
    config: dict[str, Any] = {}
    error = None
    try:
        config = cni_protocol.decode_config(data)
    except CniError as undecodable:
        error = undecodable
    version = cni_protocol.reply_version(config)
    if command == "VERSION":
        return 0, {"cniVersion": version, "supportedVersions": list(cni_protocol.VERSIONS)}
    if command not in cni_protocol.FIRST_VERSIONS:
        text = f"CNI_COMMAND {command!r} must be {', '.join(cni_protocol.FIRST_VERSIONS)} or VERSION"
        return 1, CniError(cni_protocol.ERR_INVALID_ENVIRONMENT, text).to_json(version)
    if error is not None and command != "DEL":  # there is no result to pass on, and `required` is unknown
        return 1, error.to_json(version)
    error = error or _run_with_timeout(command, config, environment)
    if error is not None and _must_fail(command, config):
        if command == "STATUS" and error.code != cni_protocol.ERR_INCOMPATIBLE_VERSION:
            error.code = cni_protocol.ERR_NOT_AVAILABLE
        return 1, error.to_json(version)
    if error is not None:
        _log_ignored(command, environment.get("CNI_CONTAINERID", ""), error)
    return 0, cni_protocol.add_result(config) if command == "ADD" else None


def _must_fail(command: str, config: Mapping[str, Any]) -> bool:
    """Return whether a failure is returned to the runtime. DEL always succeeds, so that the runtime can clean up."""
    if command in ("DEL", "GC"):
        return command == "GC"
    try:
        return config.get("required") is not None and inputs.boolean(config["required"])
    except inputs.InvalidValue:
        return True  # it is set, and not to false


def _run_with_timeout(command: str, config: Mapping[str, Any], environment: Mapping[str, str]) -> CniError | None:
    """Run a command in a thread, which is abandoned if it blocks. Return its error, if any."""
    outcomes: list[CniError | None] = []
    thread = threading.Thread(target=lambda: outcomes.append(_run(command, config, environment)), daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        return CniError(cni_protocol.ERR_TRY_AGAIN_LATER, str(error), "check the runtime's limit on processes")
    thread.join(limits.CNI_COMMAND_S_MAX)
    if outcomes:
        return outcomes[0]
    return CniError(
        cni_protocol.ERR_TRY_AGAIN_LATER,
        f"timed out after {limits.CNI_COMMAND_S_MAX:g} s",
        "check the record directory",
    )


def _run(command: str, config: Mapping[str, Any], environment: Mapping[str, str]) -> CniError | None:
    try:
        if command != "DEL":
            cni_protocol.check_version(config, command)
        cni_commands.COMMANDS[command](config, environment)
    except CniError as error:
        return error
    except OSError as error:
        return CniError(cni_protocol.ERR_PLUGIN, f"cannot report to the attendant: {error}")
    except Exception as error:
        return CniError(cni_protocol.ERR_PLUGIN, f"{type(error).__name__}: {error}")
    return None


def _log_ignored(command: str, container: str, error: CniError) -> None:
    outcome = "not registered" if command == "ADD" else f"ignoring error in {command}"
    text = ": ".join(part for part in (container, outcome, str(error), error.details) if part)
    if command in ("CHECK", "STATUS"):  # runtimes repeat these, which would flood the system log
        log.info(PROGRAM, text)
    else:
        log.failure(PROGRAM, text)


def main() -> int:
    """Run the plugin and return the exit code."""
    data = b""
    with suppress(OSError, AttributeError):  # stdin is unreadable or closed
        data = sys.stdin.buffer.read(limits.CNI_CONFIG_BYTES_MAX + 1)
    code, result = dispatch(os.environ.get("CNI_COMMAND", ""), os.environ, data)
    if result is not None:
        sys.stdout.write(json.dumps(result) + "\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
