"""The drill's plan file, and the injector that runs its commands."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from discovery.cli.drill.faults import CommandInjector, InjectionError
from discovery.cli.drill.plan import InvalidPlan, parse
from harness.waiting import until

KILL_AND_START = '[commands]\nkill = "ssh {id} kill"\nstart = "ssh {id} start"\n'


def test_node_commands_override_common_commands() -> None:
    plan = parse(KILL_AND_START + "[nodes.n2]\nkill = ['virsh', 'destroy', 'host {id}']\n")
    assert plan.command("kill", "n1") == ["ssh", "n1", "kill"]
    assert plan.command("kill", "n2") == ["virsh", "destroy", "host n2"]
    assert plan.command("pause", "n1") is None
    assert plan.actions("n2") == {"kill", "start"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("kill", "Expected"),
        ("[comands]\n", "comands"),
        ("[commands]\nkil = 'x'\n", "kil"),
        ("[commands]\nkill = 3\n", r"commands.kill"),
        ("[commands]\nkill = 'x'\n", "commands: 'kill' without 'start'"),
        ("[nodes.n1]\npause = 'x'\n", r"nodes.n1: 'pause' without 'resume'"),
        ("[commands]\nkill = \"ssh 'n1\"\nstart = 'x'\n", "quotation"),
    ],
)
def test_invalid_plan_error_names_location(text: str, message: str) -> None:
    with pytest.raises(InvalidPlan, match=message):
        parse(text)


def injector(kill: list[str], timeout: float = 10) -> CommandInjector:
    return CommandInjector(parse(f"timeout = {timeout}\n[commands]\nkill = {kill!r}\nstart = 'true'\n"))


async def test_command_receives_node_and_action_in_environment() -> None:
    code = "import os; assert os.environ['DISCOVERY_DRILL_NODE'] + os.environ['DISCOVERY_DRILL_ACT'] == 'n1kill'"
    await injector([sys.executable, "-c", code]).perform("kill", "n1")


@pytest.mark.parametrize(
    ("line", "timeout", "message"),
    [
        (["sh", "-c", "echo no such host; exit 7"], 10, "exited with code 7: no such host"),
        (["/nonexistent"], 10, "No such file"),
        (["sleep", "60"], 0.05, "timed out after 0.05 s"),
    ],
)
async def test_failed_command_error_gives_cause(line: list[str], timeout: float, message: str) -> None:
    started = asyncio.get_running_loop().time()
    with pytest.raises(InjectionError, match=message):
        await injector(line, timeout).perform("kill", "n1")
    assert asyncio.get_running_loop().time() - started < 10


async def test_cancelled_action_waits_for_its_command(tmp_path: Path) -> None:
    """Undoing a partition while its command is still running could leave the partition in place."""
    started, go, done = tmp_path / "begun", tmp_path / "go", tmp_path / "done"
    code = f"touch {started}; until [ -e {go} ]; do sleep 0.02; done; touch {done}"
    task = asyncio.create_task(injector(["sh", "-c", code], 60).perform("kill", "n1"))
    await until(started.exists)
    task.cancel()
    await asyncio.sleep(0)
    go.touch()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert done.exists()


async def test_timed_out_command_is_killed_with_its_children(tmp_path: Path) -> None:
    """The child holds a FIFO open for writing, so the reader sees EOF only once the child has exited too."""
    os.mkfifo(tmp_path / "alive")
    reader = os.open(tmp_path / "alive", os.O_RDONLY | os.O_NONBLOCK)
    code = f"sh -c 'exec 9> {tmp_path}/alive; sleep 600' & wait"
    with pytest.raises(InjectionError, match="timed out after"):
        await injector(["sh", "-c", code], 1.0).perform("kill", "n1")
    await until(lambda: at_eof(reader))
    os.close(reader)


def at_eof(reader: int) -> bool:
    """Return whether a pipe has no writer."""
    try:
        return os.read(reader, 1) == b""
    except BlockingIOError:
        return False


async def test_action_without_command_fails() -> None:
    with pytest.raises(InjectionError, match="no command configured to pause n1"):
        await injector(["true"]).perform("pause", "n1")
