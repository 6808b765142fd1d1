"""The run file's pin of an accelerator's generator. ``tests/devices`` has its effects."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

import audit_tasks
from checks import raises
from torchbft.features.audit.trainer.generators import check_generator
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import dump_run, parse_run
from torchbft.signing.task_pin import pin_task

GENERATOR = "cuda/0123456789abcdef"


@pytest.fixture(scope="module")
def run():
    return pin_task(audit_tasks.tiny_run(), f"{audit_tasks.__file__}:Plain")


def with_generator(run, name):
    return replace(run, audit=replace(run.audit, generator=name))


def test_dropout_on_the_cpu_pins_nothing(run):
    assert run.audit.generator is UNSET
    assert "generator" not in dump_run(run)
    check_generator(run, audit_tasks.Plain().build_model())


def test_a_pinned_generator_is_signed_and_keeps_the_cpu_out(run):
    pinned = parse_run(dump_run(with_generator(run, GENERATOR)))
    assert pinned.run_id != run.run_id
    with raises(ConfigError, "generator-mismatch"):
        check_generator(pinned, audit_tasks.Plain().build_model())


def test_the_pin_needs_version_3(run):
    with raises(ConfigError, "needs-version-3"):
        parse_run(dump_run(replace(with_generator(run, GENERATOR), version=2)))


@pytest.mark.parametrize("name", ["", "cuda", "cuda/12", f"{GENERATOR}\n"])
def test_a_malformed_pin_is_rejected(run, name):
    with raises(ConfigError, "run-file-invalid"):
        parse_run(dump_run(with_generator(run, name)))
