"""The commands of the README and the paths, on a machine with the stand-in GPU.

Options at the end of a command make it smaller. The consortium's path is in ``integration/``.
"""

import json
import re

import pytest

import tiny_models
from hosts import ROOT, Hosts, blocks
from stand_in_gpu import needs_stand_in
from torchbft.net.ports import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.integration, needs_stand_in]

GPU_TASK = """
import torch
import torchbft


class Line(torchbft.Task):
    x = torch.linspace(-1, 1, 512)[:, None]
    train_set = torch.utils.data.TensorDataset(x, 2 * x)

    def build_model(self):
        return torch.nn.Linear(1, 1).cuda()

    def build_optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.01)

    def loss(self, model, batch, rng):
        return (model(batch[0].cuda()) - batch[1].cuda()).square().mean()

    def evaluate(self, model):
        return self.loss(model, self.train_set.tensors, None).item(), None
"""


def on_loopback(block):
    """Rehearse on one machine, as the pages say. A founder gets a free port, and the next one."""
    return re.sub(r"--host \S+", f"--port {free_ports(2)[0]}" * ("init" in block), block)


def test_the_demo_and_a_task_on_the_gpu(tmp_path, stand_in):
    makefile = (ROOT / "Makefile").read_text().replace("\\\n", "")
    demo = re.search(r"torchbft demo .*", makefile)[0]
    with Hosts(tmp_path, ["a"], gpu=stand_in) as hosts:
        (printed,) = hosts.run("a", f"{demo} --rounds 2 --inner-steps 20 --no-references")
        assert re.search(r"same model: +yes", printed)
        assert re.search(r"screening: .* of 2 Byzantine", printed)
        (tmp_path / "a" / "task.py").write_text(GPU_TASK)
        (printed,) = hosts.run("a", "torchbft up --task task.py:Line --peers 1 --rounds 2")
        assert "finished: 2 rounds" in printed


def test_public_pretraining(tmp_path, stand_in):
    page = "docs/guides/public-runs.md"
    rehearse, found, join, publish, enter, finish, *_ = map(on_loopback, blocks(page))
    task = blocks(page, "python")[0].replace('"num_hidden_layers": 2', '"num_hidden_layers": 1')
    with Hosts(tmp_path, "abe", gpu=stand_in) as hosts:
        for name in hosts.names:
            (tmp_path / name / "task.py").write_text(task)
            (tmp_path / name / "corpus.txt").write_text("".join(map(str, range(25_000))))
        up, _ = rehearse.splitlines()  # tests/devices calibrates
        hosts.run("a", f"{up} --peers 1 --rounds 1 --inner-steps 2")
        init, invite = found.splitlines()
        hosts.run("a", f"{init} --inner-steps 2 --batch-size 2 --rule mean")
        members = [hosts.start("a", invite.replace("b c d", "b"))]
        members.append(hosts.start("b", join.replace("TOKEN", members[0].tokens(1)[0])))
        members[0].wait_for(r"\(1/\d+\)")
        (token,) = hosts.start("a", publish).tokens(1)
        members.append(hosts.start("e", enter.replace("TOKEN", token)))
        members[-1].wait_for(r"\(\d+/\d+\)")
        for name in "ab":
            hosts.run(name, "torchbft stop")
        for member in members:
            member.finish()
        assert "suspended" not in "".join(hosts.run("a", finish))
    assert (tmp_path / "a" / "export" / "config.json").exists()


def test_verified_serving(tmp_path, stand_in):
    page, model = "docs/guides/serving.md", tiny_models.save("Llama", tmp_path / "tiny")
    found, join, _, serve, verify = blocks(page)
    (port,) = free_ports(1)
    name_of_model = re.search(r"serve (\S+)", serve)[1]
    with Hosts(tmp_path, "abcd", gpu=stand_in) as hosts:
        hosts.env["TORCHBFT_API_KEY"] = "k" * 32
        init, invite = found.splitlines()
        hosts.run("a", on_loopback(init))
        waiting = [hosts.start("a", invite)]
        for name, token in zip("bcd", waiting[0].tokens(3), strict=True):
            waiting.append(hosts.start(name, on_loopback(join).replace("TOKEN", token)))
        for command in waiting:
            command.finish()
        serve = f"{serve.strip().replace(name_of_model, str(model))} --port {port}"
        servers = [hosts.start(name, serve) for name in "abcd"]
        servers[0].wait_for("ready with 4 of 4 ranks")
        client = blocks(page, "python")[1].replace(name_of_model, "tiny").replace("8000", str(port))
        (tmp_path / "a" / "client.py").write_text(client)
        hosts.run("a", f"python client.py\n{verify}")
    assert json.loads((tmp_path / "a" / "answer.json").read_text())["response"]["choices"]
