"""Text that another member chose stays text in every output."""

import json
import logging
import shlex
import traceback

import pytest

from torchbft.cli.output import print_result
from torchbft.inference.serving_log import ServingEvent
from torchbft.node import exits
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.printable import shell_path

HOSTILE = "é\x1b[2J\x9b2J\x7f\u202e\U000e0001\r\nERROR forged"


def is_text(output):
    return "é" in output and output.replace("\n", "").isprintable()


def test_json_output_has_no_controls_and_keeps_its_value(capsys):
    assert not is_text(json.dumps(HOSTILE, ensure_ascii=False))
    print_result({"reason": HOSTILE}, as_json=True)
    assert is_text(output := capsys.readouterr().out)
    assert json.loads(output) == {"reason": HOSTILE}


def test_a_peer_cannot_forge_a_line_of_the_node_log(capsys, monkeypatch):
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    monkeypatch.setattr(logging.getLogger("torchbft"), "setLevel", lambda level: None)
    exits.configure_logging()
    logging.getLogger("torchbft.net").warning("wire version 9 (%s)", HOSTILE)
    assert is_text(output := capsys.readouterr().err)
    assert "\nERROR" not in output


def test_tracebacks_and_serving_events_have_no_controls():
    assert is_text("".join(traceback.format_exception(ConfigError(HOSTILE, hint=HOSTILE))))
    assert str(ServingEvent("outlier", 0.0, 1, detail=HOSTILE)).isprintable()


@pytest.mark.parametrize("name", ["b.toml", "a b;$(echo c)'.toml", "--yes"])
def test_a_file_name_is_one_operand_of_a_suggested_command(name):
    (word,) = shlex.split(shell_path(name))
    assert word.removeprefix("./") == name
    assert not word.startswith("-")
