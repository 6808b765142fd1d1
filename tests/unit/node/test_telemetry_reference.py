"""The reference page describes every trace record and every metric."""

import re
from pathlib import Path
from typing import get_args

import pytest

from torchbft.node.telemetry.health import Health, HealthAnswer
from torchbft.node.telemetry.prometheus import METRICS, _health_metrics
from torchbft.primitives.telemetry import TraceRecord

PAGE = (Path(__file__).parents[3] / "docs/reference/trace-and-metrics.md").read_text("utf-8")


@pytest.mark.parametrize("record", get_args(TraceRecord), ids=lambda record: record.__name__)
def test_every_field_of_a_record_is_in_its_section(record):
    section = PAGE.split(f"### `{record.__struct_config__.tag}`\n")[1].split("\n#")[0]
    assert set(record.__struct_encode_fields__) - set(re.findall(r"`(\w+)`", section)) == {"at"}


def test_the_page_lists_exactly_the_metrics_that_exist():
    answer = HealthAnswer("yes", "")
    names = [family.name for family in _health_metrics(Health(answer, answer))]
    names += [f"torchbft_{name}" for name in METRICS]
    assert sorted(re.findall(r"`(torchbft_\w+)`", PAGE)) == sorted(names)
