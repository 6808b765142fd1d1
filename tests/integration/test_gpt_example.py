"""``examples/pretrain_gpt.py`` trains alone without its marked lines, and with them as a member."""

import math
import re
import sys
from pathlib import Path
from pydoc_data.topics import topics

import pytest

import torchbft
from judging_node import JudgingNode
from torchbft.pytorch.solo import SoloNode, local_run

ROOT = Path(__file__).resolve().parents[2]
SOURCE = (ROOT / "examples" / "pretrain_gpt.py").read_text()
MARKED = re.compile(r"(?m)^(.*)  # torchbft(?:: (.*))?$")
RUN = local_run(training={"rounds": 4, "inner_steps": 5}, data={"mode": "private"}, screening={})


@pytest.fixture
def execute(tmp_path, monkeypatch):
    """Return a function that runs a source with a node, and returns its variables."""
    text = " ".join(topics.values())
    (tmp_path / "lower.txt").write_text(text.lower(), "utf-8")
    (tmp_path / "upper.txt").write_text(text.upper(), "utf-8")
    options = "lower.txt --anneal upper.txt --steps 20 --length 8 --width 16 --layers 1 --lr 0.02"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["pretrain_gpt.py", *options.split()])
    join = torchbft.join

    def execute(source, node=None):
        monkeypatch.setattr(
            torchbft, "join", lambda _, *parts, **more: join(RUN, *parts, link=node, **more)
        )
        variables = {"__name__": "__main__"}
        exec(source, variables)
        return variables

    return execute


def test_without_the_marked_lines_it_is_a_plain_script(execute):
    plain = execute(MARKED.sub(lambda line: line[2] or "", SOURCE))
    assert "torchbft" not in plain
    assert plain["step"] == 19
    plain["step"] = 0  # validate on the text that it has read most
    assert plain["validation_loss"]() < 0.9 * math.log(256)


def test_the_tutorial_shows_the_marked_lines():
    page = (ROOT / "docs/tutorials/pretraining.md").read_text()
    (block,) = re.findall(r"<!-- test: marked -->\n```python\n(.*?)```", page, re.DOTALL)
    _, *marked = (code for code, _ in MARKED.findall(SOURCE))
    assert [line for line in block.splitlines() if line] == marked


def test_it_judges_on_both_texts(execute, caplog):
    execute(SOURCE, node := JudgingNode(RUN))
    assert (node.accuses_the_reversed_update(), node.dropped[-1]) == (True, ("c",))
    assert caplog.messages == []


def test_a_restart_continues_the_schedule(execute, caplog):
    def with_line(code):
        return SOURCE.replace("    optimizer.step()\n", f"    optimizer.step()\n    {code}\n")

    state = execute(with_line("if step == 17: break"), SoloNode(RUN))["swarm"].state
    source = "rates = []\n" + with_line("rates.append(optimizer.param_groups[0]['lr'])")
    again = execute(source, SoloNode(RUN, resume=state))
    assert again["rates"] == pytest.approx([0.02, 0.016, 0.012, 0.008, 0.004])
    assert again["swarm"].over.status == "finished"
    assert "by hand" not in caplog.text
