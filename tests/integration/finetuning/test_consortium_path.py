"""Both days of the consortium's path, on four hosts in network namespaces, with stand-in GPUs."""

import re
import shutil

import pytest
from parts.wan.network import Link, WideAreaNetwork, address, support_error

from hosts import ROOT, Hosts, blocks
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.tasks.lora import DEFAULT_TEXT

NAMES = FOUNDER, *GUESTS = ["clinic-a", "clinic-b", "clinic-c", "clinic-d"]

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("features"),
    pytest.mark.skipif(bool(support_error()), reason=support_error()),
]


def follow_the_path(hosts, options):
    """Type the page's commands. ``options`` are added to the script's."""
    _, found, join, train, export, look, propose, sign, again, stop, final = blocks(
        "docs/paths/consortium.md"
    )
    text = DEFAULT_TEXT.read_text()
    for number, name in enumerate(NAMES):
        shutil.copy(ROOT / "examples" / "finetune_lora.py", hosts.root / name)
        (hosts.root / name / "private.txt").write_text(text[number * 6000 :][:6000])

    init, invite = found.replace("a.example.org", address(0)).splitlines()
    hosts.run(FOUNDER, init)
    waiting = [hosts.start(FOUNDER, invite)]
    for number, token in enumerate(waiting[0].tokens(3), 1):
        line = join.replace("TOKEN", token).replace("b.example.org", address(number))
        waiting.append(hosts.start(NAMES[number], line))
    for command in waiting:
        command.finish()

    doctor, script = train.splitlines()
    hosts.run(FOUNDER, doctor)
    scripts = [hosts.start(name, f"{script} {options}") for name in NAMES]
    assert len({re.search(r"agreed root (\w+)", each.finish())[1] for each in scripts}) == 1
    hosts.run(FOUNDER, export)
    first = load_run(hosts.root / FOUNDER / "run.toml")
    assert first.ledger.kind == "cometbft"

    status, _ = hosts.run(GUESTS[0], look)
    assert all(re.search(rf"{name} .*\d\.\d+", status.partition("metrics")[2]) for name in NAMES)
    waiting = [hosts.start(FOUNDER, propose), *(hosts.start(name, sign) for name in GUESTS)]
    for command in waiting:
        assert "50" in command.finish()
    (second,) = {load_run(hosts.root / name / "run.toml") for name in NAMES}
    assert second.parent.run_id == first.run_id.hex()

    scripts = [hosts.start(name, f"{again} {options}") for name in NAMES]
    scripts[0].wait_for("round 1: held-out loss")
    for vote in [hosts.start(name, stop) for name in GUESTS]:
        vote.finish()
    printed = [each.finish() for each in scripts]
    assert len({re.search(r"agreed root (\w+)", each)[1] for each in printed}) == 1
    assert "round 49:" not in printed[0]
    verified, _ = hosts.run(GUESTS[1], final)
    assert first.run_id.hex()[:8] in verified


def test_a_consortium_trains_continues_and_stops(tmp_path, peft, tiny_gpt2, stand_in):
    with (
        WideAreaNetwork(4, Link(0.01, loss=0.0)) as net,
        Hosts(tmp_path, NAMES, net, stand_in) as hosts,
    ):
        follow_the_path(hosts, f"--model {tiny_gpt2}")
    for name, folder in [(FOUNDER, "adapter"), (GUESTS[0], "best"), (GUESTS[1], "final")]:
        peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / name / folder)
