"""``doctor`` forecasts memory, disk and traffic, and warns if the machine is too small."""

import dataclasses
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from torch import nn

from small_runs import run_among
from torchbft.cli import doctor
from torchbft.cli import forecast as forecasts
from torchbft.cli.quantities import parse_bytes
from torchbft.cli.round_forecast import RoundForecast, forecast_round
from torchbft.net.ports import free_ports
from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import Aggregation, RunSpec, Storage, Training
from torchbft.primitives.wording import format_bytes
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.tasks import get_task
from torchbft.report.resources import START_FILE_T, ModelSize, forecast
from torchbft.tensors.state import AgreedState

Torchbft = Callable[..., Any]
MILLION = ModelSize(10**6, 4 * 10**8, "a test")
T = 4 * 10**6


def long_run(members: int = 4, version: int = 2, **fields: Any) -> RunSpec:
    names = [f"m{index}" for index in range(members)]
    return run_among(names, version=version, training=Training(rounds=50), **fields)


@pytest.fixture
def run_file(torchbft: Torchbft, tmp_path: Path) -> Path:
    file = tmp_path / "run.toml"
    assert (
        torchbft("init", file, "--name", "a", "--port", free_ports(1)[0], "--samples", 9).code == 0
    )
    return file


def states(ran: Any) -> dict[str, str]:
    return {item["check"]: item["state"] for item in ran.data["findings"]}


def test_traffic_and_disk_grow_with_the_members_and_memory_does_not() -> None:
    four, eight = (forecast(long_run(n), MILLION) for n in (4, 8))
    assert four.payload_bytes == pytest.approx(T, rel=0.001)
    for n, found in ((4, four), (8, eight)):
        assert found.traffic_bytes_per_round == (n - 1) * found.payload_bytes
        assert found.traffic_bytes == 50 * found.traffic_bytes_per_round
        assert found.disk_bytes_per_round == n * found.payload_bytes
    assert four.node_memory_bytes == eight.node_memory_bytes
    assert T < four.node_memory_bytes < 2 * T


def test_a_light_members_traffic_and_disk_do_not_grow_with_the_members() -> None:
    def light(members: int, votes: bool = False) -> Any:
        run = long_run(members, version=3, aggregation=Aggregation(aggregate_bits=8))
        roster = (msgspec.structs.replace(x, validator=x.name == "m0") for x in run.members)
        return forecast(msgspec.structs.replace(run, members=tuple(roster)), MILLION, votes=votes)

    assert dataclasses.replace(light(8), members=24) == light(24)
    assert light(24, votes=True).traffic_bytes > 20 * light(24).traffic_bytes


def test_a_mask_needs_memory_for_one_part_at_the_node() -> None:
    halves, eighths = (
        forecast(long_run(aggregation=Aggregation(codec=f"mask:parts={n}")), MILLION)
        for n in (2, 8)
    )
    assert eighths.node_memory_bytes < T / 2 < halves.node_memory_bytes < T


def test_a_lossy_codec_trades_traffic_for_trainer_memory() -> None:
    plain = forecast(long_run(), MILLION)
    small = forecast(long_run(aggregation=Aggregation(codec="int8")), MILLION)
    assert small.payload_bytes == pytest.approx(T / 4, rel=0.05)
    assert small.trainer_memory_bytes > plain.trainer_memory_bytes


def test_the_budget_caps_the_disk_but_two_rounds_always_stay() -> None:
    archive = forecast(long_run(storage=Storage(archive=True)), MILLION)
    per_round = archive.disk_bytes_per_round
    assert archive.rounds_kept == 50
    assert archive.disk_bytes - 50 * per_round > MILLION.model_bytes
    for budget, kept in ((10 * per_round, 10), (1, 2), (99 * per_round, 50)):
        found = forecast(long_run(storage=Storage(payload_budget_bytes=budget)), MILLION)
        assert found.rounds_kept == kept
        best_checkpoint = 2 * found.trainable_bytes * (budget == 1)  # no longer fits
        assert archive.disk_bytes - found.disk_bytes == (50 - kept) * per_round + best_checkpoint


def test_a_version_1_run_pays_for_frozen_parameters() -> None:
    assert forecast(long_run(version=1), MILLION).trainable_bytes == MILLION.model_bytes


@pytest.mark.parametrize(
    ("options", "state"), [((), "warn"), (("--trainable", "20M"), "ok")], ids=["full", "adapter"]
)
def test_a_7b_model_exceeds_a_small_machine_unless_most_of_it_is_frozen(
    torchbft: Torchbft,
    run_file: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[str, ...],
    state: str,
) -> None:
    monkeypatch.setattr(doctor, "machine_memory", lambda: 16 * 10**9)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100 * 10**9))
    ran = torchbft("doctor", run_file, "--parameters", "7B", *options, "--json")
    assert ran.code == 0, "a warning is not a failure"
    assert ran.data["forecast"]["model_bytes"] == 28 * 10**9
    found = states(ran)
    assert (found["memory forecast"], found["disk forecast"]) == (state, state)
    assert found["forecast"] == "ok", "a new run admits the payload"
    text = torchbft("doctor", run_file, "--parameters", "7B", *options).out
    assert all(f"{topic} forecast: " in text for topic in ("memory", "disk", "traffic"))


@pytest.mark.parametrize("count", [1, 999, 1000, 1023 * 2**20, 28 * 10**9, 3 * 10**12, 2**60])
def test_a_printed_size_reads_back_to_three_digits(count: int) -> None:
    assert parse_bytes(format_bytes(count), "size") == pytest.approx(count, rel=0.005)


def test_a_payload_above_the_runs_limit_is_a_warning(torchbft: Torchbft, run_file: Path) -> None:
    assert (
        states(torchbft("doctor", run_file, "--parameters", "70B", "--json"))["forecast"] == "warn"
    )


def test_without_a_size_no_forecast_is_mentioned(torchbft: Torchbft, run_file: Path) -> None:
    ran = torchbft("doctor", run_file, "--json")
    assert ran.data["forecast"] is None
    assert "forecast" not in states(ran)


def test_the_size_comes_from_the_start_file_then_from_the_newest_checkpoint(
    torchbft: Torchbft, run_file: Path
) -> None:
    def trainable_bytes() -> int:
        return int(torchbft("doctor", run_file, "--json").data["forecast"]["trainable_bytes"])

    directory = run_file.parent / "peers" / "a"
    AgreedState.initial(nn.Linear(9, 10)).save(directory / "start.safetensors")
    assert trainable_bytes() == 400
    (directory / "checkpoints").mkdir()
    for number in (9, 10):
        path = directory / "checkpoints" / f"round-{number}.safetensors"
        AgreedState.initial(nn.Linear(9, 2 * number)).save(path)
    assert trainable_bytes() == 800
    path.write_bytes(b"damaged")
    assert states(torchbft("doctor", run_file, "--json"))["forecast"] == "warn"


def test_frozen_tensors_count_towards_the_model_and_match_the_start_file(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(999, 100).requires_grad_(False), nn.Linear(99, 100))
    start = tmp_path / "start.safetensors"
    AgreedState.initial(model, version=2).save(start)
    size = forecasts.size_from_directory(tmp_path)
    assert size is not None
    assert (size.trainable_parameters, size.model_bytes) == (10_000, 440_000)
    expected = size.model_bytes + START_FILE_T * 40_000
    assert start.stat().st_size == pytest.approx(expected, rel=0.01)


def test_the_size_comes_from_the_runs_task(torchbft: Torchbft, tmp_path: Path) -> None:

    file, port = tmp_path / "run.toml", free_ports(1)[0]
    assert torchbft("init", file, "--name", "a", "--port", port, "--task", "digits").code == 0
    count = sum(p.numel() for p in get_task("digits").build_model().parameters())
    assert torchbft("doctor", file, "--json").data["forecast"]["trainable_bytes"] == 4 * count


@pytest.mark.parametrize(
    "options",
    [("--parameters", "7GB"), ("--trainable", "0"), ("--parameters", "1M", "--trainable", "2M")],
)
def test_a_bad_size_is_a_usage_error_that_names_it(
    torchbft: Torchbft, run_file: Path, options: tuple[str, ...]
) -> None:
    ran = torchbft("doctor", run_file, *options)
    ran.assert_error("conflicting-options" if len(options) > 2 else "invalid-quantity", *options)


@pytest.mark.parametrize(("limit", "is_limited"), [("4096\n", True), ("max\n", False)])
def test_a_container_limit_counts_as_the_machines_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, is_limited: bool
) -> None:
    (tmp_path / "memory.max").write_text(limit)
    monkeypatch.setattr("torchbft.primitives.machine._cgroups", lambda _: [tmp_path])
    assert (doctor.machine_memory() == 4096) == is_limited


def test_a_validators_traffic_includes_the_aggregates_that_it_serves() -> None:
    run = long_run(24, version=3, aggregation=Aggregation(codec="mask", aggregate_bits=4))
    roster = (msgspec.structs.replace(x, validator=x.name == "m0") for x in run.members)
    run = msgspec.structs.replace(run, members=tuple(roster))
    light = forecast(run, MILLION, votes=False).traffic_bytes_per_round
    assert forecast(run, MILLION).traffic_bytes_per_round == 23 * light


def round_of(settings: LocalSettings, memory: int = 10**12, members: int = 20) -> RoundForecast:
    run = local_run(members, aggregation={"codec": "mask"}, training={"rounds": 100})
    sizes = forecast(run, ModelSize(8 * 10**9, 32 * 10**9, ""), save_every=settings.save_every)
    return forecast_round(run, sizes, settings, 48, memory)


def test_a_round_follows_the_links_the_threads_and_the_members() -> None:
    found = round_of(LocalSettings())
    payload_bits = 8e9 / 4 * (1 + 16 / 256)
    assert found.exchange_seconds[500] == pytest.approx(19 * payload_bits / 450e6, rel=0.001)
    assert 2 < round_of(LocalSettings(threads=12)).node_seconds / found.node_seconds < 4
    assert round_of(LocalSettings(threads=96)).node_seconds == found.node_seconds
    assert round_of(LocalSettings(), members=64).node_seconds > found.node_seconds


def test_saving_rarely_cuts_the_checkpoints_only_where_memory_allows() -> None:
    payloads = 20 * 8e9 / 4 * (1 + 16 / 256) / 8
    for settings, memory, bytes_per_parameter in (
        (LocalSettings(), 10**12, 8 + 8 + 4),
        (LocalSettings(save_every=8), 10**12, 1 + 1),
        (LocalSettings(save_every=8), 10**11, 8 + 1),
    ):
        found = round_of(settings, memory)
        assert found.written_bytes == pytest.approx(8e9 * bytes_per_parameter + payloads, rel=0.001)
        assert found.state_memory_bytes == 128 * 10**9 * (memory == 10**12)


def test_doctor_forecasts_a_round_with_the_local_settings(
    torchbft: Torchbft, run_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCHBFT_SAVE_EVERY", "7")
    found = torchbft("doctor", run_file, "--parameters", "1B", "--json").data["round_forecast"]
    assert found["save_every"] == 7
    assert "saving every 7 rounds" in torchbft("doctor", run_file, "--parameters", "1B").out
    monkeypatch.setenv("TORCHBFT_THREADS", "all")
    torchbft("doctor", run_file).assert_error("bad-local-setting", "TORCHBFT_THREADS", "all")


@pytest.mark.parametrize(
    ("place", "every", "size", "status"),
    [("on", "1", "1M", "ok"), ("on", "1", "9000B", "warn"), ("off", "7", "1M", "warn")],
)
def test_doctor_warns_of_local_settings_that_cannot_work(
    torchbft, run_file, monkeypatch, place, every, size, status
):
    monkeypatch.setenv("TORCHBFT_STATE_IN_MEMORY", place)
    monkeypatch.setenv("TORCHBFT_SAVE_EVERY", every)
    checks = torchbft("doctor", run_file, "--parameters", size, "--json").data["findings"]
    assert [x["state"] for x in checks if x["check"] == "write forecast"] == [status]
